"""Follow the edits of a validator's configuration file."""

import logging
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import anyio

from bftkit.chain.config.files import read_config
from bftkit.chain.config.settings import KEY_LISTS, LIVE_SETTINGS, ValidatorConfig
from bftkit.chain.event_loop import finish_in_thread
from bftkit.errors import ConfigurationError
from bftkit.text_file import read_exact_text

SETTLE_S = 0.5
"""How long the file must stay the same before an edit counts, so that a partial write or a rename asks for nothing."""


class ConfigWatcher:
    """Compares a file with what `read_config` has found in it, so that only an edit overrides the program's values.

    Args:
        file: The file.
        config: The configuration that was read from it.
        apply: Takes new values of `LIVE_SETTINGS`, or raises `ConfigurationError`.
        log: Takes a level, the name of an event and a sentence.
    """

    def __init__(
        self,
        file: Path,
        config: ValidatorConfig,
        apply: Callable[[dict[str, Any]], None],
        log: Callable[[int, str, str], None],
    ) -> None:
        self._file = file
        self._genesis = config.genesis
        self._apply = apply
        self._log = log
        self._known = _values(config)
        """The file's values that are in effect."""
        self._handled: dict[str, Any] | str = self._known
        """The last values, or the last error, that were applied or logged."""
        self._unedited: str | None = None
        """The file's text, if the last check has found them valid and without an edit."""
        self._doubts: tuple[str, ...] = ()
        """The file's doubts, which were logged."""
        self.pending_restart: tuple[str, ...] = ()
        """The settings whose edits take effect only after a restart."""
        self.rejection: str = ""
        """Why the last edit has no effect, if it was invalid."""

    async def check(self, interval_s: float | None = None) -> None:
        """Read the file, and apply or log an edit. With an interval, first poll until the file may have an edit."""
        if interval_s is not None:
            await self._wait_for_change(interval_s)
        self._unedited = None
        data, found = await finish_in_thread(lambda: (self._text(), self._read()))
        if isinstance(found, ValidatorConfig):
            self._log_doubts(found.doubts)
        first = _content(found)
        if first == self._handled:
            if isinstance(found, ValidatorConfig):  # an error may end without an edit
                self._unedited = data
            return
        await anyio.sleep(SETTLE_S)
        edited = await finish_in_thread(self._read)
        if _content(edited) == first:
            self._handled = first
            self.rejection = ""
            try:
                if isinstance(edited, ConfigurationError):
                    raise edited
                self._follow(edited)
            except ConfigurationError as error:
                self.rejection = str(error)
                self._log(logging.ERROR, "invalid-configuration", f"the edit has no effect: {error}")

    async def _wait_for_change(self, interval_s: float) -> None:
        """Compare the file's text in a thread, so that an unchanged file costs no parsing and wakes no event loop."""
        ended = threading.Event()

        def poll() -> None:
            while not ended.wait(interval_s):
                if self._unedited is None or self._text() != self._unedited:
                    return

        try:
            await anyio.to_thread.run_sync(poll, abandon_on_cancel=True, limiter=anyio.CapacityLimiter(1))
        finally:
            ended.set()

    def _log_doubts(self, doubts: tuple[str, ...]) -> None:
        for each in doubts:
            if each not in self._doubts:
                self._log(logging.WARNING, "doubtful-setting", f"{self._file}: {each}")
        self._doubts = doubts

    def _text(self) -> str | None:
        with suppress(ConfigurationError):  # `_read` reports it
            return read_exact_text(self._file)
        return None

    def _read(self) -> ValidatorConfig | ConfigurationError:
        try:
            return read_config(self._file, genesis=self._genesis)
        except ConfigurationError as error:
            return error

    def _follow(self, edited: ValidatorConfig) -> None:
        values = _values(edited)
        changed = [name for name in values | self._known if values.get(name) != self._known.get(name)]
        groups = [group for group in LIVE_SETTINGS if any(name in changed for name in group)]
        if bool(values.get("sentries")) != bool(self._known.get("sentries")):  # it hides, or not, from its start
            groups.remove(("sentries",))
        live = [name for group in groups for name in group]
        if live:
            known = self._known | {name: values.get(name) for name in live}
            self._apply({name: getattr(edited, name) for name in live} | {"_in_file": known})
            self._known = known
            shown = vars(edited) | {name: [key.hex() for key in getattr(edited, name)] for name in KEY_LISTS}
            text = ", ".join(f"{name} = {shown[name]!r}" for name in live if name in changed)
            self._log(logging.INFO, "configured", f"{self._file} now has {text}")
        self.pending_restart = others = tuple(name for name in changed if name not in live)
        if others:
            self._log(logging.WARNING, "restart-needed", f"a change of {', '.join(others)} needs a restart")


def _values(config: ValidatorConfig) -> dict[str, Any]:
    return config._in_file  # noqa: SLF001


def _content(result: ValidatorConfig | ConfigurationError) -> dict[str, Any] | str:
    return _values(result) if isinstance(result, ValidatorConfig) else str(result)
