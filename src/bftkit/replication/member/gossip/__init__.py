"""The protocol and the server with which members and observers supply blocks to observers (decision 0083).

Start with `messages.py`, then read `server.py`.
"""
