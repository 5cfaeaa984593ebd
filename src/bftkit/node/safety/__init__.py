"""Safeguards that stop a node whose votes or state could be wrong, and collect evidence.

Start with `freeze.py`.
"""
