"""Run groups of bare engines in one process, without replicas, disks or a network.

Start with `group.py`.
"""
