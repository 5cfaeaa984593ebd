"""The default transport: TLS between nodes that are known only by their public keys (decisions 0148, 0162 and 0163).

Start with `tls.py`, which decides whom to admit and whom to dial. An inbound socket passes `listener.py`, which waits
for its knock, and `handshake.py`, which authenticates the peer. `connection.py` then carries its messages. `budget.py`
bounds what a peer can cost, and `address_book.py` has the signed records that say where validators listen.

`host_guard.py` is not part of the transport. It protects a node's HTTP ports from web pages.
"""
