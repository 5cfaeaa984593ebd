"""The `bftkit doctor` checks for machines, node directories and running clusters.

Start with `examination.py`.
"""
