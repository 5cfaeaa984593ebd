"""Start and supervise the node processes of a local cluster.

Start with `cluster.py`.
"""
