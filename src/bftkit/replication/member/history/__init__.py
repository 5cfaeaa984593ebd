"""History backfill: members, learners and observers fetch the blocks that they did not execute (decision 0119).

Start with `backfill.py`, then `server.py`.
"""
