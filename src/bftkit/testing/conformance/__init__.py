"""Conformance tests that check any engine against the engine contract.

Start with `report.py`.

In the tests of an engine::

    from bftkit.testing.conformance import check_engine

    def test_it_keeps_its_promises():
        check_engine("my_engine")

For a separate test of each case, use `@pytest.mark.parametrize("case", conformance_cases("my_engine"), ids=str)` and
`case.run()`. On the command line: `bftkit engine test my_engine`. A failure names the promise, the members and the
seed, and shows the smallest scenario found with a command that repeats it.

* `report.py`, `case.py`: the properties and their order; running one case, and shrinking its failure.
* `plans.py`, `byzantine.py`, `recordings.py`: random scenarios; Byzantine behaviours; replaying a run to a lone engine.
* `commitments`: offering a rival to a member that has helped to decide a value.
* `thresholds`: the same for an engine with a lower fault bound, whose certificates have two sizes.
* `progress.py`: the properties that run whole validators. Each other module has the properties of one subject.
"""

from bftkit.testing.conformance.case import Case, NotConforming
from bftkit.testing.conformance.report import check_engine, conformance_cases, examine_engine

__all__ = ["Case", "NotConforming", "check_engine", "conformance_cases", "examine_engine"]
