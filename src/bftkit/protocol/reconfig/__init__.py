"""Reconfiguration rules, and the proofs that let verifiers follow a group across epochs.

Start with `change.py` for requests, then read `commands.py` for their effect on the log and `epoch_chain.py` for signed
epoch transitions.
"""
