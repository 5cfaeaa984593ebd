"""The commit log, checkpoints, read indices, and catch-up for lagging replicas.

Start with `commit_log.py`, then read `checkpointing.py` and `catch_up.py`.
"""
