"""The observer runtime, which connects `bftkit.replication.observer` to sockets, files and clients.

Start with `node.py`, the public API, then `runtime.py`.
"""
