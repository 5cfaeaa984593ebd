"""The state of a class: Merkle trees of rows, stored in a `Database`.

Start with `nodes.py` for the formats and `tree.py` for the algorithms. The package does no I/O except through the
database that it is given. Decisions 0065 and 0109 explain the design.

* `rows.py`: the current state, with its changes that are not yet committed.
* `proof.py`: the Merkle path to a row or to its absence.
* `store.py`: commits, and the removal of unused nodes.
* `stream.py`: a whole state as bytes.
"""
