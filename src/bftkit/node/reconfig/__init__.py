"""The node's side of reconfiguration: proposals, dry runs and epoch changes.

Start with `reconfigure.py`.
"""
