"""Benchmarks of validators on real processes and in virtual time, and the demo.

Start with `plan.py`, the settings of one run, and `results.py`. `sweep.py` measures many plans, with `real` or with
`simulated`. Both run `application.py` under the calls of `load`, and follow the steps in `experiment`, which also has
the networks and the faults. `report` formats the results. `demo` runs a chain with the operators' tools.
"""
