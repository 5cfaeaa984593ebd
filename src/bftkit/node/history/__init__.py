"""A node's block history, and the long-poll requests that wait for new blocks or changed query results.

Start with `store.py`, then `block_server.py`.
"""
