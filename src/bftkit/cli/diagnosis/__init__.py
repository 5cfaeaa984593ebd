"""The commands that examine a node: `doctor.py`, with `class_checks.py` and `abci_checks.py`, and `audit.py`."""
