"""The test kit for applications, engines and chains.

`__init__.pyi` lists the public names, each of which is imported on first use.

* For applications: `local.py` runs real validators in one event loop, `sandbox.py` and `determinism/` test a replicated
  class, `transport_check.py` tests a transport, and `linearizability.py` checks a history of calls.
* For engines: `conformance/` tests the contract on the bare groups of `engines/`. `template/` and `solo.py` are
  examples, and `pytest_plugin.py` checks golden scenarios.
* For chains: `simulator/` runs a chain in virtual time under `faults/`, and `campaign/` runs and shrinks many seeds.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
