"""The gossip protocol and server, which distribute blocks to observers (decision 0083).

Start with `messages.py`, then read `server.py`.
"""
