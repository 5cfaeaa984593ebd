"""Describe the state of a process, count its delays and sample its CPU time; nothing here depends on the node."""
