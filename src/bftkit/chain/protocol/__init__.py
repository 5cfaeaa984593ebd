"""The chain's formats and its pure state machine: no I/O, no clock, no randomness, no logging.

Start with `block.py` for the formats, and then `machine.py`, which states the invariants.

* `block.py`, `light_client.py`: signed bytes and certificates; the light client.
* `height.py`, `turns.py`: proposals, verdicts and the finality vote; whose turn it is.
* `ingress.py`, `bftkit.chain.runtime.workers`: the path of all input through router, channels and workers.
* `mempool/`: the mempool's checks, order, eviction and gossip.
* `ordering.py`: hosting the engine; its log and checkpoints.
* `state.py`: the rules for a valid block; changes of validators and the handoff.
* `state_sync.py`, `bftkit.chain.storage.snapshot_files`: state sync; its files.
* `swap.py`: hot swap by configuration.
"""
