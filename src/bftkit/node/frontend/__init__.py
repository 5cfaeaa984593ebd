"""The client-facing side of a node: connections, reads, proofs and admin requests.

Start with `client_listener.py`, which accepts connections, then `client_frames.py`, which dispatches requests.
"""
