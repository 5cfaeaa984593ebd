"""The chain's formats and its pure state machine: no I/O, no clock, no randomness, no logging.

Start with `block.py` for the formats, and then `machine.py`, which states the invariants.

* `block.py`, `light_client.py`: signed bytes, results and certificates; the light client.
* `consensus/`: the leader's blocks, their acceptance, the engine, the watchdog and the votes.
* `execution.py`, `barrier.py`: `execute` and `commit`; fresh reads.
* `fetching.py`, `catch_up.py`: requests for pieces; a node that is behind.
* `handoff.py`: the certified snapshot from which each engine is built.
* `ingress.py`, `bftkit.chain.runtime.workers`: the path of all input through router, channels and workers.
* `mempool/`: the mempool's checks, order, eviction and gossip.
* `state.py`: the rules for a valid block; changes of validators, and the turns of the leaders.
* `state_sync.py`, `bftkit.chain.storage.snapshot_files`: state sync; its files.
* `swap.py`: hot swap by configuration.
"""
