"""Store snapshots of the replicated state, and receive snapshots from peers.

Start with `store.py`.
"""
