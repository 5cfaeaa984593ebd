"""Run groups of bare engines in one process, without replicas, disks or a network.

Start with `group.py`. The adversary consists of `moves.py`, `adversarial_group.py`, which makes the moves, and
`search.py`, which chooses them.

* `barriers.py`: which messages the adversary holds back.
* `coalition.py`, `forger.py`: the votes of Byzantine members; forged messages.
* `group.py`, `supervisor.py`: running engines without replicas; offering batches to leaders, and suspecting them.
* `moves.py`, `adversarial_group.py`: the adversary's moves; making them, phase by phase.
* `invariants.py`: the checks that an engine's own package supplies.
* `message_kinds.py`, `mutation.py`: classifying and describing messages; changing one of their fields.
* `powers.py`: drawing unequal powers; choosing faulty members by power.
* `search.py`, `protocol_state.py`: choosing the next attack; the protocol states that guide the choice.
* `twins.py`, `twins_scenarios.py`, `twins_run.py`: the Twins method; its scenarios; running one of them.
* `values.py`: what a vote is for, in traces and in the search.
"""
