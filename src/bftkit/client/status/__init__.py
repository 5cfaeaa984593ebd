"""The status reports of nodes, and their diagnosis. Start with `node_status.py`."""
