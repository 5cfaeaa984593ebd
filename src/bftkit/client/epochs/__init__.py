"""Client-side epoch tracking.

Start with `tracker.py`, which verifies the epoch chain. `gate.py` enforces the lease and `store.py` saves the chain.
"""
