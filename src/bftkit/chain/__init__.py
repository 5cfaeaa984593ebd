"""Consensus for node software: a `Validator` asks your application to propose, validate and execute blocks.

Start with `protocol/application.py`, which is the whole interface, and then `protocol/machine.py`, which is the pure
state machine. `validator.py` drives it with a transport and a store. `__init__.pyi` lists the public names.

* `protocol/`: the formats and the state machine, without I/O.
* `runtime/`: the event loop, threads and worker processes that run the state machine.
* `network/`, `storage/`, `keys/`: the default transport; the log and the block store; key files and HSMs.
* `tools/`: backups, and reading the blocks and the log of a stopped node.
* `config.py`, `files.py`, `config_watcher.py`: a node's settings; the configuration and genesis files; their edits.
* `monitoring/`: the log lines, the events, and the HTTP port for the status and the probes.
* `deferred.py`: the adapter for applications that apply only final blocks.
* `mempool.py`, `metrics.py`, `verification.py`, `restart.py`: the mempool, metrics, the light client, hard restarts.
* `durations.py`: the histogram with which the runtime and the store measure.
* `event_loop.py`, `forks.py`: callbacks in the event loop; descriptors that forked children must close.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
