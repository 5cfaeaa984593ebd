"""Save the replicated state in snapshot files, and receive such files from peers."""
