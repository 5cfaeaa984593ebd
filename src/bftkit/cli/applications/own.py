"""The operator's own code opens the validator: a `factory` that `node run` calls, or a program that starts itself."""

import inspect
from annotationlib import Format
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, contextmanager
from typing import Any

from bftkit.cli.applications.modules import FACTORY_HINT, has_five_methods, load, located
from bftkit.errors import ApplicationError, BftkitError, ConfigurationError
from bftkit.ops import Home, Kind
from bftkit.ops.addresses import Ports
lazy from bftkit.chain import Validator

_CONTRACT = "the factory must take a Home and return a Validator, or an async context manager that yields a running one"


class FactoryKind(Kind):
    """Calls `factory` with the `Home`. The keys of `[application]` other than `python_path` belong to that function."""

    def create(self, home: Home, settings: Mapping[str, Any], ports: Ports) -> dict[str, Any]:
        """Record where the factory is, and check that it can be imported."""
        _factory(home, table := located(home, settings, "factory"))
        return table

    def check(self, home: Home) -> list[str]:
        """Import the factory without calling it."""
        try:
            _factory(home, home.application())
        except ConfigurationError as error:
            return [str(error)]
        return []

    @asynccontextmanager
    async def open(self, home: Home) -> AsyncIterator[Validator]:
        """Call the factory in the event loop, and enter its result."""
        factory = _factory(home, settings := home.application())
        home.data_dir.mkdir(mode=0o700, exist_ok=True)  # the factory may open its database there
        async with AsyncExitStack() as stack:
            with _as_fault_of(settings["factory"]):
                opened = factory(home)
                if not isinstance(opened, AbstractAsyncContextManager):
                    hint = f"; {FACTORY_HINT}" if has_five_methods(opened) else ""
                    raise ConfigurationError(f"{_CONTRACT}, but it has returned {opened!r:.80}{hint}")
                validator = await stack.enter_async_context(opened)
            if not isinstance(validator, Validator):
                raise ConfigurationError(f"{_CONTRACT}, but it has yielded {validator!r:.80}")
            yield validator


class EmbeddedKind(Kind):
    """A node inside a program that the operator starts. Its `[application]` belongs to that program."""

    def open(self, home: Home) -> AbstractAsyncContextManager[Validator]:
        """Raise ConfigurationError."""
        raise ConfigurationError(f"{home.config_file} names no application, so only your own program can start it")


@contextmanager
def _as_fault_of(name: str) -> Iterator[None]:
    """Raise a factory's exception as the cause of an ApplicationError, with a traceback that begins in the factory."""
    try:
        yield
    except BftkitError, OSError:  # these have their own messages and exit codes
        raise
    except Exception as error:
        frames = error.__traceback__
        while frames is not None and frames.tb_frame.f_globals.get("__name__") in (__name__, "contextlib"):
            frames = frames.tb_next
        raise ApplicationError(f"the factory {name} has raised {error!r:.200}") from error.with_traceback(frames)


def _factory(home: Home, settings: Mapping[str, Any]) -> Any:
    factory = load(home, settings, "factory")
    if has_five_methods(factory) and not hasattr(factory, "__aenter__"):
        raise ConfigurationError(f"{settings['factory']} is an application, not a factory; {FACTORY_HINT}")
    if inspect.iscoroutinefunction(factory) or inspect.isasyncgenfunction(factory):
        raise ConfigurationError(f"{_CONTRACT}; use a plain `def`, or `yield` under @asynccontextmanager")
    try:
        inspect.signature(factory, annotation_format=Format.FORWARDREF).bind(home)
    except (TypeError, ValueError) as error:
        raise ConfigurationError(f"{_CONTRACT}: {error}") from None
    return factory
