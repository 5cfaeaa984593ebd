"""Authenticated connections between replicas and clients, which carry frames by priority.

Read `transport.py` first for the interface, then `tcp.py` and `connection.py` for the implementation.
"""
