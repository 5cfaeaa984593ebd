"""Entry point through which bftkit finds this engine."""

from bftkit.core.engine import EngineSpec
from bftkit.plugins import hookimpl
from bftkit_minimmit.engine import SPEC


@hookimpl
def bftkit_engine() -> EngineSpec:
    """Return the specification of the Minimmit engine."""
    return SPEC
