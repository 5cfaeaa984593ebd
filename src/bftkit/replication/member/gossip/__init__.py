"""What members and observers send to observers, and the server that both of them run (decision 0083)."""
