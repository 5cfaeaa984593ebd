"""Byzantine fault tolerant consensus for Python node software, with Raft, PBFT, HotStuff or another engine.

Start with `Validator` to attach node software, `Replicated` to replicate a class, or `ConsensusEngine` to write an
engine. This package has the names that most programs need, and imports each on first use. `bftkit.chain`,
`bftkit.apps.replicated`, `bftkit.errors` and `bftkit.testing` have the others.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
