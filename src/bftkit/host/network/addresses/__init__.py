"""Where the members are: their signed address records, what one process knows of them, and how they spread."""
