"""Build the initial state by calling the application's `genesis` methods."""

from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from bftkit.apps.replicated.execution.context import CommandContext
from bftkit.apps.replicated.execution.limits import Limits
from bftkit.apps.replicated.execution.user_code import UserCode, call_in, shown
from bftkit.core.ids import canonical
from bftkit.errors import ConfigurationError, Rejected


def plain_arguments(arguments: Mapping[str, Any] | None) -> dict[str, Any]:
    """Reduce genesis arguments to the plain values that msgpack stores, with the keys of all dictionaries sorted.

    Raises:
        ConfigurationError: The arguments cannot be serialized.
    """
    try:
        return msgspec.msgpack.decode(canonical(msgspec.convert(arguments or {}, dict[str, Any])), type=dict[str, Any])
    except OverflowError:
        raise ConfigurationError("a genesis argument exceeds 64 bits; write it as a string of digits") from None
    except (msgspec.MsgspecError, RecursionError, TypeError, UnicodeError) as error:
        raise ConfigurationError(f"cannot encode the genesis arguments: {error}") from None


def run_genesis(
    machine: UserCode,
    arguments: Mapping[str, Any],
    version: int,
    limits: Limits,
    found: Callable[[], None] = lambda: None,
) -> None:
    """Write the first rows and schema, call `found` to add the governance, and call the `@genesis` methods.

    Raises:
        ConfigurationError: The method does not accept the arguments or raises an exception.
    """
    name, values = machine.name, plain_arguments(arguments)
    machine.begin(version)
    found()
    if not machine.has_genesis:
        if values:
            raise ConfigurationError(
                f"unexpected genesis arguments: {', '.join(values)}; {name} has no genesis method, so define one or "
                "remove the arguments"
            )
        return
    try:
        call_in(CommandContext(None, version, limits), machine.decimal_context, machine.genesis, values)
    except ConfigurationError:
        raise
    except (Exception, SystemExit) as error:
        problem = f"failed: {error}" if isinstance(error, Rejected) else f"raised {shown(error)}"
        raise ConfigurationError(f"the genesis of {name} {problem}") from error
