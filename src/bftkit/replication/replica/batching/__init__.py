"""Batching of client requests, and dissemination of batch bodies to every replica.

Start with `dissemination.py`; `tracks.py` has the flow control rules.
"""
