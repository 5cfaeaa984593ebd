"""The command-line interface.

Start with `main.py`. The command `bftkit X` is implemented in `X.py` or in the package `X`.
"""
