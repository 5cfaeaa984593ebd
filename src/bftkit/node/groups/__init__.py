"""A machine in a sharded cluster: a supervisor and the worker processes that run one node per group.

Start with `supervisor.py`.
"""
