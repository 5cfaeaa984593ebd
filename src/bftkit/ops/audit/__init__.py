"""The audit log: hash-chained JSON lines that say who changed a node or its chain.

Start with `entry.py`, which defines a line. `recorder.py` makes entries of a validator's events, `writer.py` queues
them for `file.py`, and `verify.py` reads them back.
"""
