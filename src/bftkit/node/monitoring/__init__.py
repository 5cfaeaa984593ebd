"""Measures a node, and records its important events in an audit log."""
