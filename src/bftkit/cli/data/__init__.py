"""The commands for a node's data.

Start with `blocks.py`. `proofs.py` has `prove` and `verify`, and `state.py` the commands for the rows of a class.
"""
