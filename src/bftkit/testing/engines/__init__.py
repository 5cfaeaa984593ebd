"""Run groups of bare engines in one process, without replicas, disks or a network.

Start with `group.py`. The adversary consists of `moves.py`, `adversarial_group.py`, which makes the moves, and
`search.py`, which chooses them.
"""
