"""Save backups from a cluster or a node directory, and restore them.

Start with `from_members.py`.
"""
