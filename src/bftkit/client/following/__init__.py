"""Subscriptions to blocks, events and query results, for clients and nodes.

Start with `subscriptions.py`.
"""
