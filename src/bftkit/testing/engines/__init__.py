"""Run groups of bare engines in the simulator, without validators or applications.

Start with `group.py`. `adversarial_group.py` performs the moves of `bftkit.testing.adversary`, and `search.py`
and `twins_scenarios.py` choose them.

* `coalition.py`, `forger.py`: the votes of Byzantine members; forged messages.
* `simulation.py`, `instance.py`: a group's time and network; one engine with its disk.
* `group.py`, `supervisor.py`: the engines' host; offering blocks to leaders, and suspecting them.
* `adversarial_group.py`: running a group under attack, phase by phase.
* `scripted_group.py`, `imitation.py`: running it message by message; the forgeries that such a script names.
* `declared.py`: the groups and the thresholds that follow from an engine's specification.
* `invariants.py`: the checks that an engine's own package supplies.
* `message_kinds.py`: describing messages.
* `powers.py`: drawing unequal powers; choosing faulty members by power.
* `search.py`, `protocol_state.py`: choosing the next attack; the protocol states that guide the choice.
* `twins.py`, `twins_scenarios.py`, `twins_run.py`: the Twins method; its scenarios; running one of them.
* `values.py`: what a vote is for, in traces and in the search.
"""
