"""The checks of `bftkit doctor`, which read a home directory, the machine and the status, and change nothing.

Start with `examination.py`, which lists the checks. Each is a function that yields `Finding`s.
"""
