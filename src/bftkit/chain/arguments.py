"""Check what a program passes to a `Validator`, so that a mistake gets its message before anything starts."""

import inspect

from bftkit.chain.application import extension_rules_of
from bftkit.chain.config.settings import ADDRESS_LISTS, KEY_LISTS, ValidatorConfig
from bftkit.chain.network.transport import Transport
from bftkit.errors import ConfigurationError
lazy from bftkit.chain.mempool import Mempool

_YEAR_10000_S = 253_402_300_800
PEER_SETTINGS = (*ADDRESS_LISTS, *KEY_LISTS, "public")
"""The settings by which the default transport finds and admits peers."""

_ATTRIBUTES = {
    "application": ("tip", "propose", "validate", "execute", "commit"),
    "transport": ("peers", "send", "receive"),
    "key": ("public_key", "sign"),
}


def check_arguments(
    config: object, key: object, application: object, transport: Transport | None, mempool: object
) -> None:
    """Raise ConfigurationError unless each argument has the right type or methods, and they fit together."""
    if mempool is not None and not isinstance(mempool, Mempool):
        raise ConfigurationError(f"mempool must be a Mempool, not {mempool!r:.200}")
    if not isinstance(config, ValidatorConfig):
        raise ConfigurationError(f"config must be a ValidatorConfig, such as read_config(path), not {config!r:.200}")
    roles = {"application": application, "key": key} | ({} if transport is None else {"transport": transport})
    for role, given in roles.items():
        if isinstance(given, type):
            raise ConfigurationError(f"the {role} must be an instance of {given.__name__}, not the class itself")
        if missing := [name for name in _ATTRIBUTES[role] if not hasattr(given, name)]:
            hint = "; wrap it in DeferredExecution to keep its `finalize`" if hasattr(given, "finalize") else ""
            raise ConfigurationError(f"the {role}, a {type(given).__name__}, lacks {', '.join(missing)}{hint}")
    if config.state_sync is not None and not hasattr(application, "restore"):
        raise ConfigurationError("state_sync needs an application with the method `restore`")
    if hasattr(application, "validate_extension") and not hasattr(application, "extend"):
        raise ConfigurationError("an application with `validate_extension` needs the method `extend`")
    if (rules := extension_rules_of(application)) and rules.as_cometbft and config.genesis.majority_engines:
        raise ConfigurationError("CometBFT's extensions need two thirds of the votes, which majority_engines rules out")
    if inspect.iscoroutinefunction(getattr(key, "sign", None)):
        raise ConfigurationError("the key's `sign` must be a plain method, not a coroutine function")
    if transport is not None and inspect.iscoroutinefunction(transport.peers):
        raise ConfigurationError("the transport's `peers` must be a plain method, not a coroutine function")
    check_transport(config, transport)


def check_transport(config: ValidatorConfig, transport: Transport | None) -> None:
    """Raise ConfigurationError if a setting of the default transport comes with another transport."""
    names = [name for name in ("listen", "advertise", *PEER_SETTINGS) if getattr(config, name)]
    if transport is not None and names:
        raise ConfigurationError(f"{names[0]} belongs to the default transport, but another was given")


def check_clock(clock: object) -> None:
    """Raise ConfigurationError unless a function returns a plausible Unix time in seconds."""
    now = clock() if callable(clock) and not inspect.iscoroutinefunction(clock) else None
    if not isinstance(now, int | float) or not 0 <= now < _YEAR_10000_S:
        raise ConfigurationError(f"clock must be a function that returns the Unix time in seconds, not {clock!r:.200}")
