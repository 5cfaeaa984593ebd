"""Check that a state machine is deterministic.

Start with `check.py`, which `bftkit check-app` calls.

* `conditions.py`: the conditions that the check varies, and the processes that it starts.
* `runs.py`: what one such process executes.
"""
