"""What a node can see of itself, its peers and their links. Nothing here affects consensus.

`trouble.py` has the vocabulary, `symptoms.py` the rules for one instant, and `health.py` the judgement over time.
"""
