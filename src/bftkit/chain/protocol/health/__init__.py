"""What a node can see of itself, its peers and their links. Nothing here affects consensus.

* `trouble.py`: the vocabulary.
* `symptoms.py`: the rules that find trouble at one instant.
* `health.py`: the judgement over time.
* `margin.py`: how many more nodes may crash.
* `waiting.py`: what the node is waiting for, and from whom.
* `status.py`: the report that has all of this.
"""
