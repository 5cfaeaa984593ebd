"""Define the formats and rules that members, clients and verifiers share, without I/O.

Start with `wire/framing.py` for frames, `reconfig/change.py` for reconfigurations, and `state/tree.py` for the Merkle
tree of the state.
"""
