"""Benchmarks of real and simulated clusters, and the demo.

Start with `run.py`, which measures one configuration, and `results.py`, which defines the result types. `load`
generates commands, `experiment` adds network conditions and faults, and `report` formats the results.
"""
