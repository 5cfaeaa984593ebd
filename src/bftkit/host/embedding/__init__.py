"""Support for embedding nodes and clients in other programs: background tasks, event loops and fork safety.

Start with `lifetime.py`.
"""
