"""The Minimmit engine, which orders a block in one round of votes, and tolerates less than a fifth of faulty power.

Start with `voting.py` and `nullifying.py`, then read `views.py`. The source is Chou, Lewis-Pye and O'Grady, "Minimmit:
Fast Finality with Even Faster Blocks" (2025). README.md maps its rules to functions and lists the differences.
"""
