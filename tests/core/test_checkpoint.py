"""A vote for a checkpoint covers all of its fields."""

import pytest
from msgspec.structs import replace

from bftkit.core.checkpoint import EMPTY_CHECKPOINT, Checkpoint


@pytest.mark.parametrize("field", Checkpoint.__struct_fields__)
def test_the_statement_covers_each_field(field):
    value = 1 if isinstance(getattr(EMPTY_CHECKPOINT, field), int) else b"1" * 32
    assert replace(EMPTY_CHECKPOINT, **{field: value}).statement() != EMPTY_CHECKPOINT.statement()
