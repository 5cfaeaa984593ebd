"""Run a class as the application of a `Validator`.

Start with `application.py`, which proposes, validates, executes and commits blocks.

* `transaction.py`: the signed calls of one key.
* `state.py`: the class with its database; its first state, its blocks and its queries.
* `summary.py`: what any thread may know of a state.
* `block_calls.py`: which calls a block runs, and why the next one would not.
* `founding.py`: the first accounts, and the calls that the operators skip.
* `readiness.py`: whether enough validators run for a node to confirm a change.
* `sender.py`: signs this node's calls, and gives each call its result.
* `readers.py`, `events.py`: the turns of queries; the stored events and their readers.
* `timed_read.py`: the time limit of a query, and its pauses for blocks.
* `snapshots.py`: a stored state as the file that other nodes download.
* `node.py`, `cluster.py`: the public classes.
"""
