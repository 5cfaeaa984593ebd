"""Check the invariants that every simulated run must satisfy.

This package owns the safety, liveness and memory checks and their reference models. Start with `safety.py`, whose
`Checkers` class calls most of the other checks.
"""
