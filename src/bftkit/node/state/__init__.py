"""Where a node keeps the replicated state: in snapshot files for bytes, in a database for a typed application."""
