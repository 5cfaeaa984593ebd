"""Record who has changed the cluster or a node in an audit log with a hash chain, and verify such logs."""
