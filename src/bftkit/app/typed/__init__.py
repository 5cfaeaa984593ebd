"""Typed state machines: a class whose methods are commands and queries, and whose fields are the replicated state."""
