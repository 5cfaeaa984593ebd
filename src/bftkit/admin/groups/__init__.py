"""Change a sharded cluster: all its groups in turn, and the machines that they are on."""
