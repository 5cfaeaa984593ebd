"""Connect replicas and clients: authenticate each connection, and send and receive frames by priority."""
