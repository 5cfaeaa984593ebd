"""Typed state machines: classes whose methods are commands and queries and whose fields are the replicated state.

Start with `replicated.py`. `machine.py` adapts such a class to the executor, and `schema.py` defines how it may evolve.
"""
