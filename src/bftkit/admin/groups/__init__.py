"""Reconfigure the groups of a sharded cluster and move them between machines.

Start with `operator.py`.
"""
