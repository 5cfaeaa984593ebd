"""Minimmit keeps every promise of the contract."""

import pytest

from bftkit.testing.conformance import conformance_cases
from tests.portions import one_seed


@pytest.mark.full
@pytest.mark.parametrize("case", one_seed(conformance_cases("minimmit")), ids=str)
@pytest.mark.quick("*-6-1")
def test_it_keeps_its_promises(case):
    case.run()
