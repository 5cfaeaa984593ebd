"""Members that are half dead: stalls of this node, silent peers, and whether clients should send commands here."""
