"""Inject faults into a running node at failpoints, which are named places in the code; for tests."""
