"""Storage for the replicated state.

Start with `keeper.py`.

Byte-level state machines use snapshot files; typed applications use a database.
"""
