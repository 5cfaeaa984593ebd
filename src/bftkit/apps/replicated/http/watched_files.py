"""A value that is loaded from files, and loaded again when they change."""

import errno
import logging
from collections.abc import Callable, Iterable
from pathlib import Path

from bftkit.errors import ConfigurationError

_TEMPORARY = errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EIO
"""After these errors, the next read may succeed although the file is unchanged."""

_logger = logging.getLogger("bftkit.http")


class WatchedFiles[T]:
    """Keeps the last value that could be loaded.

    Args:
        paths: The files.
        load: Reads them, or raises ConfigurationError. The constructor passes this error on.
    """

    def __init__(self, paths: Iterable[Path], load: Callable[[], T]) -> None:
        self._paths, self._load = list(paths), load
        self._stamps = self._current_stamps()
        self._value = load()
        self._problem = ""

    def get(self) -> T:
        """Return the current value. It is the same object until the files change."""
        if (stamps := self._current_stamps()) != self._stamps:
            try:
                self._value, self._stamps, self._problem = self._load(), stamps, ""
            except ConfigurationError as error:
                if not isinstance(error.__cause__, OSError) or error.__cause__.errno not in _TEMPORARY:
                    self._stamps = stamps
                if str(error) != self._problem:
                    _logger.warning("%s; the HTTP API keeps what it has loaded before", error)
                self._problem = str(error)
        return self._value

    def _current_stamps(self) -> list[object]:
        return [_stamp(path) for path in self._paths]


def _stamp(path: Path) -> object:
    try:
        status = path.stat()
    except OSError as error:
        return error.errno
    return status.st_ino, status.st_ctime_ns, status.st_size
