"""The Raft engine, with pre-vote and check-quorum.

Start with `state.py`, then read `election.py` and `replication.py`. Section numbers refer to Ongaro, "Consensus:
Bridging Theory and Practice" (thesis, Stanford 2014). README.md maps sections to functions and lists the differences.
"""
