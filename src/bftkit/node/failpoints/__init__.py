"""Failpoints: named locations where tests inject faults into a running node.

Start with `failpoints.py`.
"""
