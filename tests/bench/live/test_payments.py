"""The load of the demonstration notices what it promises to notice."""

import pytest

from bftkit.bench.live.payments import OPENING_BALANCE, PaymentLoad, Payments, Slip
from bftkit.testing import Sandbox


@pytest.mark.parametrize(
    ("results", "lost", "duplicated"), [((1, 2, 3), 0, 0), ((1, 2, 2, 3), 1, 0), ((1, 4, 5), 0, 2), ((2,), 0, 1)]
)
def test_a_gap_in_the_results_is_a_duplicate_and_a_repeat_is_a_loss(results, lost, duplicated):
    load = PaymentLoad()
    for result in results:
        load.note("ada", Slip(result, 0))
    assert (load.committed, load.lost, load.duplicated) == (len(results), lost, duplicated)


def test_no_payment_overdraws_either_account():
    ledger = Sandbox(Payments())
    amounts = OPENING_BALANCE + 1, -1, OPENING_BALANCE, 1
    slips = [ledger.call(Payments.pay, "ada", "eve", amount) for amount in amounts]
    assert slips == [Slip(1, OPENING_BALANCE), Slip(2, OPENING_BALANCE), Slip(3, 0), Slip(4, 0)]
