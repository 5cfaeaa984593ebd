"""The observer: a pure state machine that follows a group and verifies and executes its blocks, but never votes.

Start with `machine.py`, then read `chain.py`.
"""
