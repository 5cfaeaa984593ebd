"""Load, validate and write configuration files such as `bftkit.toml` and `genesis.toml`.

Read `loader.py` first.
"""
