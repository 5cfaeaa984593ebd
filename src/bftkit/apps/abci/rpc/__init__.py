"""CometBFT's RPC. Start with `methods.py`, which answers the calls, and `documents.py`, which has the JSON shapes.

* `server.py`, `http_protocol.py`, `arguments.py`, `connections.py`: the protocols, and the bounds on clients.
* `pages.py`: which web pages may call the RPC.
* `query.py`, `subscriptions.py`: the query language, and the events.
"""
