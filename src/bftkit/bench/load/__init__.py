"""The load generator, its workload, and the safety check after a run.

Start with `generator.py`.
"""
