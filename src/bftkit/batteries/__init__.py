"""Ready-made state machines: a counter, a dictionary, locks, queues and a ledger.

Start with `counter.py`, the smallest example. `store.py` is the default application of a new cluster.
"""
