"""The demo: a chain under load survives a killed leader, an upgrade, a lying validator and a hot swap.

`script.py` has the steps and the verdict, `tally.py` the replicated class, `callers.py` the load, and `lying.py` the
code that makes a validator equivocate.
"""
