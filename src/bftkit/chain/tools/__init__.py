"""What operators do with a node's data: backups, and reading the blocks and the log. A validator loads none of it."""
