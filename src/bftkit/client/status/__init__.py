"""Node status reports and cluster diagnosis.

Start with `node_status.py`.
"""
