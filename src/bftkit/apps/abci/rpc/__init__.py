"""CometBFT's RPC. Start with `methods.py`, which answers the calls, and `documents.py`, which has the JSON shapes.

* `server.py`, `http_protocol.py`, `arguments.py`, `connections.py`, `time_slices.py`: the protocols, and the bounds on
  clients.
* `broadcasts.py`: the clients' transactions, and their refusal under an overload.
* `pages.py`: which web pages may call the RPC.
* `query.py`, `subscriptions.py`: the query language, and the events.
"""
