"""Build the initial state by calling the application's `genesis` with the arguments from the genesis file."""

from bftkit.app.execution.context import CommandContext
from bftkit.app.execution.governing import in_group
from bftkit.app.execution.hooks import hooks_of
from bftkit.app.execution.state_machine import StateMachine, application_name, schema_of
from bftkit.app.execution.user_code import call_in, shown
from bftkit.core.checkpoint import EMPTY_CHECKPOINT
from bftkit.core.epoch import EpochConfig, Genesis, Limits
from bftkit.core.genesis_arguments import EncodedArguments, decode_arguments
from bftkit.errors import ConfigurationError, Rejected


def begin(machine: StateMachine, genesis: Genesis) -> None:
    """Initialize a new state machine with `run_genesis` if the epoch starts from an empty state.

    Later epochs and restored clusters start from a snapshot instead.
    """
    if genesis.start == EMPTY_CHECKPOINT:
        config = genesis.config
        governed = config if config.is_governed else None
        run_genesis(machine, genesis.arguments, config.application_version, config.limits, governed)


def run_genesis(
    machine: StateMachine,
    arguments: EncodedArguments,
    version: int,
    limits: Limits,
    governed: EpochConfig | None = None,
) -> None:
    """Call the state machine's `genesis` method, if any.

    `governed` is the configuration that `members` sees.

    Raises:
        ConfigurationError: The method does not accept the arguments or raises an exception.
    """
    hook, name = getattr(machine, "genesis", None), application_name(machine)
    values = decode_arguments(arguments)
    if (schema := schema_of(machine)) is not None and not schema.begin(version):
        return  # the node fetches a snapshot of a later version
    if not callable(hook):
        if values:
            raise ConfigurationError(
                f"unexpected genesis arguments: {', '.join(values)}; {name} has no genesis method, so define one or "
                "remove the arguments"
            )
        return
    try:
        with in_group(governed):
            call_in(CommandContext(None, version, limits), hooks_of(machine).decimal_context, hook, values)
    except ConfigurationError:
        raise
    except (Exception, SystemExit) as error:
        problem = f"failed: {error}" if isinstance(error, Rejected) else f"raised {shown(error)}"
        raise ConfigurationError(f"the genesis of {name} {problem}") from error
