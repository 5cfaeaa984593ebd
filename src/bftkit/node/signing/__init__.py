"""A signer as a process, and the link of a node to it. `bftkit.replication.signer` decides what may be signed."""
