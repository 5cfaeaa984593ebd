"""The operators' tools, which serve every validator, whatever its application.

Start with `home.py`: a tool sees a node only through its home directory, its events and its status. `__init__.pyi`
lists the public names.

* `home.py`, `kind.py`: a node's directory; what the tools need from a kind of application.
* `identity.py`, `founding.py`: the file that organizations exchange; new homes, a genesis and a testnet.
* `checking.py`: errors in the files of homes, and the risks of a genesis.
* `local_network.py`: the processes of the nodes on one machine.
* `control.py`, `blocks.py`, `backups.py`: a running node's private socket; its blocks and their proofs; backups.
* `monitoring/`: alerts, a dashboard, and the export of traces.
* `deploy/`: systemd units, a container image, a proxy and a Helm chart.
* `operation.py`: the tools that run inside a node's process.
* `audit`, `health`, `doctor`: the audit log; the watchdog and the limits on disk space; the checks of `bftkit doctor`.
* `status.py`: the status and the events of a running node.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
