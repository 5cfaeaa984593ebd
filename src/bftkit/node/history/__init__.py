"""The blocks that a node keeps, and the readers that wait for blocks or for other answers."""
