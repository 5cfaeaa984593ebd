"""Whether the validators that run are enough for an engine that needs more than a quorum."""

from collections.abc import Collection, Mapping

from bftkit.chain.formats.genesis import Genesis
from bftkit.chain.formats.validator_set import ValidatorSet, short
from bftkit.errors import ConfigurationError
from bftkit.plugins import engine_if_installed


def check_fault_bound(
    genesis: Genesis, engine: str, validators: Mapping[bytes, int], running: Collection[bytes]
) -> None:
    """Check that enough validators run for an engine that declares a lower fault bound, such as Minimmit.

    Call it before a validator confirms a change. Any other engine passes, because a quorum is enough for it. The
    outcome depends on this node's plugins, so it must not affect the result of `execute`.

    Args:
        genesis: The chain's genesis.
        engine: The name of the engine's plugin. One that is not installed passes.
        validators: The voting power of each public key.
        running: The public keys of the validators that run.

    Raises:
        ConfigurationError: The engine could make no blocks.
    """
    spec = engine_if_installed(engine)
    if spec is None or spec.fault_bound is None:
        return
    group = ValidatorSet(ValidatorSet.of(validators).stakes, spec.name in genesis.majority_engines)
    if not group.can_make_blocks(running, spec):
        absent = ", ".join(short(key) for key in group.keys if key not in running)
        raise ConfigurationError(f"{spec.name} could make no blocks without {absent}; start or remove those validators")
