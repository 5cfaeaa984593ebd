"""The pure part of the mempool. `bftkit.chain.mempool` is its public interface.

* `intake.py`: the checks that a transaction must pass, and the limits for each source.
* `check.py`, `parts.py`: the call of the stateless check, which workers also run; the import of the rest on demand.
* `pool.py`: the order of the admitted transactions, and their eviction.
* `offers.py`: what `propose` is offered, and what the pool learns from the outcome.
* `gossip.py`: the exchange of transactions with peers.
"""
