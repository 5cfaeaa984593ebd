"""Operator tools: reconfiguration, backups, diagnostics and deployment.

Start with `operator.py`. `__init__.pyi` lists the public names. Each name is imported on first use.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
