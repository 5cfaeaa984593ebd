"""Epochs: everything that members must agree on changes what they sign."""

import msgspec
import pytest

from bftkit.core.checkpoint import EMPTY_CHECKPOINT
from bftkit.core.epoch import EngineLimits, EpochConfig, EpochStart
from bftkit.core.membership import Member
from bftkit.core.quorum import FaultModel

MEMBERS = tuple(Member(f"n{index}", bytes([index + 1]) * 32) for index in range(4))
CONFIG = EpochConfig("cluster", 1, "pbft", "1", FaultModel.BYZANTINE, b"options", MEMBERS)
START = EpochStart(CONFIG, EMPTY_CHECKPOINT)

CONFIG_CHANGES = [
    {"cluster": "another"},
    {"epoch": 2},
    {"engine": "hotstuff"},
    {"engine_version": "2"},
    {"fault_model": FaultModel.CRASH},
    {"options": b"others"},
    {"members": MEMBERS[:3]},
    {"members": (*MEMBERS[:3], msgspec.structs.replace(MEMBERS[3], power=2))},
    {"members": (*MEMBERS[:3], msgspec.structs.replace(MEMBERS[3], public_key=b"\xff" * 32))},
    {"limits": EngineLimits(checkpoint_interval=64)},
]


@pytest.mark.parametrize("change", CONFIG_CHANGES, ids=lambda change: next(iter(change)))
def test_each_setting_changes_digest_and_domain(change):
    other = msgspec.structs.replace(CONFIG, **change)
    assert other.digest() != CONFIG.digest()
    assert EpochStart(other, EMPTY_CHECKPOINT).domain() != START.domain()


OTHER_STARTS = [
    msgspec.structs.replace(EMPTY_CHECKPOINT, position=9),
    msgspec.structs.replace(EMPTY_CHECKPOINT, height=9),
    msgspec.structs.replace(EMPTY_CHECKPOINT, log_root=b"\x01" * 32),
]


@pytest.mark.parametrize("change", [{"start": start} for start in OTHER_STARTS])
def test_each_part_of_the_start_changes_the_domain(change):
    other = msgspec.structs.replace(START, **change)
    assert other.domain() != START.domain()


def test_the_order_in_which_members_are_written_does_not_matter():
    other = msgspec.structs.replace(CONFIG, members=MEMBERS[::-1])
    assert other.digest() == CONFIG.digest()
    assert EpochStart(other, EMPTY_CHECKPOINT).domain() == START.domain()


def test_the_domain_does_not_change_by_accident():
    """A change of these bytes voids the signatures in every log, and needs a new `STATEMENT_VERSION`."""
    assert START.domain().hex() == "1d81f7521c08da90037937e19dde4390e90f2839cf3f87e00973380cad1fe5b5"
