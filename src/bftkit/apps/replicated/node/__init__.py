"""Run a class as the application of a `Validator` (decision 0157).

Start with `application.py`, which proposes, validates, executes and commits blocks.

* `transaction.py`: the signed calls of one node.
* `sender.py`: collects this node's calls into transactions, and gives each call its result.
* `state.py`: the class with its database; its first state, its blocks and its queries.
* `node.py`, `cluster.py`: the public classes.
"""
