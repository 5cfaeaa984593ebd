"""Replicate a Python class: its fields are the state of a chain, and its methods are commands and queries.

Start with `node/application.py`, which runs a class on a `Validator`. `__init__.pyi` lists the public names.

* `node`: the transactions, `Node` and `Cluster`.
* `http`: the API that each node serves.
* `proofs`: proofs of rows and results, and their verification.
* `client`: `Client` and `BlockingClient`, which call a class over HTTP.
* `model`: `Replicated`, tables, indexes, timers and schemas.
* `execution`: runs the commands of a block, and turns their exceptions into results.
* `state`: the Merkle tree of rows, whose root is the app hash.
* `export`: the rows as JSON Lines.
* `batteries`: ready-made classes.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
