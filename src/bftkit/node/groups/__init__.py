"""The supervisor and worker processes that run one node per group on a machine in a sharded cluster.

Start with `supervisor.py`.
"""
