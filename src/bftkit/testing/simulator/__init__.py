"""Simulate a chain in virtual time, with the production state machine and store.

Start with `schedule.py`, which draws a random run from a seed. A test that scripts its own faults uses `world.py`.

* `node.py`, `ledger.py`: one machine; its application.
* `byzantine.py`, `strategies.py`: what Byzantine validators send; how they attack progress and fairness.
* `checks.py`, `progress.py`: the invariants that every run must keep; the bounds on the rate and on each share.
* `network.py`, `link_faults.py`, `epoch_schedule.py`: the network; its planned faults; the adversary's rules.
* `environment.py`, `clock.py`, `signing.py`: what the parts of a run share; virtual time; signatures.
* `outcome.py`, `journal.py`, `replay.py`: the result of a run; its events; the command that repeats it.
"""
