"""Vote extensions, for an application that has them. A node without those methods has none of these parts.

A vote counts without its extension, so certificates and catch-up know nothing of them. Byzantine validators can then
make a block final and keep their extensions. The chain goes on because *every* correct validator extends the newest
final block before it commits it, even if it has only caught up. The correct validators are a quorum, and a leader asks
them for what it lacks.

* `own.py`: this validator's one extension for each height.
* `pool.py`: the extensions that have arrived, and the application's verdicts.
* `costs.py`: the time that each validator's extensions take to judge.
* `gathering.py`: how long a leader waits for them, whom it asks, and which it gives to `propose`.
* `parts.py`: the parts together.
"""
