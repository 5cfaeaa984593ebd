"""A validator's key: `files.py` reads it from a file, which may name a key in a hardware security module (`hsm.py`)."""
