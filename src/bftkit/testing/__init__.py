"""The public test kit: simulate whole clusters in virtual time, inject faults, and check engines and state machines.

`__init__.pyi` lists the public names. Each name is imported on first use.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
