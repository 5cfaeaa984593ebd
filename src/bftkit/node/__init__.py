"""The runtime that connects a replica to its disk, its peers and its clients.

Start with `node.py`, the public API. `runtime.py` assembles a node, and `driver.py` performs its I/O.
"""
