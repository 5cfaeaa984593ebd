"""Benchmarks in virtual time, with measured CPU costs and the same networks and loads as real runs.

Start with `run.py`; `world.py` has the CPU and link model.
"""
