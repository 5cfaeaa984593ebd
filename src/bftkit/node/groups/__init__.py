"""A machine of a sharded cluster: a supervisor, and worker processes that run one node for each group."""
