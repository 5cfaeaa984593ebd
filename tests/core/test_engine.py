"""An `EngineSpec` refuses declarations that would be unsafe."""

import pytest
from msgspec.structs import replace

from bftkit import load_engine
from bftkit.core import SigningRule


def test_no_engine_declares_the_kind_that_its_host_signs():
    with pytest.raises(ValueError, match="reserved statement kind in engine pbft: 'checkpoint'"):
        replace(load_engine("pbft"), signing={"checkpoint": SigningRule()})
