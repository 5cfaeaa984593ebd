"""Check that a state machine is deterministic.

Start with `check.py`.
"""
