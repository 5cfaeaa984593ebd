"""The faults of a simulated run. Start with `profile.py`, which lists every kind of fault.

* `plan.py`, `random_choices.py`: the faults that are drawn before a run; the decisions that are drawn during it.
* `adversary.py`: the adversarial scheduler, which attacks by view, message kind and receiver.
* `disk.py`, `disk_files.py`, `disk_faults.py`, `database.py`: the simulated disk.
"""
