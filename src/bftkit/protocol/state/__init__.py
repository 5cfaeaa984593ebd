"""The state of a typed application: rows in a Merkle tree, with old versions, on top of a small database interface.

Like `bftkit.core`, this package is pure: it reads and writes through the `Database` that it is given. Decision 0065
explains the design. `nodes` has the formats, `tree` the algorithms, `rows` the present state, and `versions` the
commits and the states of earlier checkpoints. `stream` and `proof` show a state to those who know only its root.
"""
