"""Consensus for Python node software: replicate a state machine with Raft, PBFT, HotStuff or another engine.

Start with `node/node.py` to embed a node, or `core/engine.py` to write an engine. `__init__.pyi` lists the public
names, which are imported on first use.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
