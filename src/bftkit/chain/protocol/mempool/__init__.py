"""The pure part of the mempool. `bftkit.chain.mempool` is its public interface.

The way of a transaction:

* `intake.py`: the checks that it must pass, and why it leaves the pool again.
* `inboxes.py`: where it waits with its source until then.
* `checker.py`: whether a worker or the node runs its stateless check.
* `entrance.py`: whether the chain could commit it soon.
* `pool.py`, `entry.py`: the admitted transactions and their eviction; one transaction, and the queue of its sender.
* `ranking.py`: the orders in which the senders are selected.
* `gossip.py`, `audience.py`: the exchange of transactions with peers; which of them need it.
* `selector.py`, `selection.py`: which transactions `propose` gets next; one call's transactions and outcome.
* `filler.py`, `recheck.py`: how many of them fit into a payload; their stateful check after a block.
* `linger.py`: how long a leader waits for the callers of the last block.
* `payloads.py`: which transactions a block contains.
* `outcomes.py`: the transactions that have left, and what their submitters are told.

A validator without a mempool imports little of this: `parts.py` loads the rest on demand. `check.py` has the call of
the stateless check, which workers also run.
"""
