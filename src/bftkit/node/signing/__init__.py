"""A signer as a process, and the link of a node to it. `bftkit.signer` decides what may be signed."""
