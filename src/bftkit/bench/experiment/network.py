"""Regions, the delay and bandwidth of the links between them, and engine timeouts that fit."""

from math import ceil, isfinite
from pathlib import Path
from typing import Any
from zlib import crc32

import msgspec

from bftkit.core.engine import EngineSpec
from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import ConfigurationError

LONGEST_DELAY_MS = 1_000.0
LEAST_MBIT = 0.1
TIMEOUT_DELAYS = 10
"""A leader's timeout is at least so many of the longest one-way delay: a decision takes up to seven."""
TIMEOUT_OPTIONS = ("view_timeout_ms", "election_timeout_ms")
"""The names of that timeout among the engines' options."""


class Link(msgspec.Struct, frozen=True):
    """One direction between two machines. Each pair of machines has the whole bandwidth for itself."""

    delay_ms: float = 0.0
    mbit: float = 0.0
    """Megabits per second; 0: unlimited."""

    def sending_s(self, size: int) -> float:
        """Return for how many seconds so many bytes occupy the link."""
        return size * 8 / (self.mbit * 1e6) if self.mbit else 0.0


class Topology(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Where members and clients stand, and what connects them; the fields are the keys of a TOML file.

    ConfigurationError if the fields do not fit together.
    """

    name: str = ""
    regions: tuple[str, ...]
    delay_ms: float | tuple[tuple[float, ...], ...] = 0.0
    """One-way delay of every link, or a row for each sending region with a column for each receiving one."""
    mbit: float | tuple[tuple[float, ...], ...] = 0.0
    """Bandwidth, in the same shape; 0: unlimited."""
    members: tuple[str, ...] = ()
    """The regions of n0, n1, ..., repeated as often as needed; by default `regions`."""
    clients: str = ""
    """The region of all clients; by default the first."""

    def __post_init__(self) -> None:
        count = len(self.regions)
        if not count or len(set(self.regions)) < count:
            raise ConfigurationError("`regions` needs at least one name, and each name once")
        for region in (*self.members, self.region_of(None)):
            if region not in self.regions:
                raise ConfigurationError(f"{region!r} is none of the regions {', '.join(self.regions)}")
        for name, rows in (("delay_ms", self.delay_ms), ("mbit", self.mbit)):
            if isinstance(rows, tuple) and [len(row) for row in rows] != [count] * count:
                raise ConfigurationError(f"`{name}` is one number, or {count} rows of {count}: one for each region")
        for link in self._links():
            if not 0 <= link.delay_ms <= LONGEST_DELAY_MS:
                raise ConfigurationError(f"a link has a delay of 0 to {LONGEST_DELAY_MS:g} ms, not {link.delay_ms:g}")
            if link.mbit and not (isfinite(link.mbit) and link.mbit >= LEAST_MBIT):
                raise ConfigurationError(f"a link has at least {LEAST_MBIT} Mbit/s (0: no limit), not {link.mbit:g}")

    def __str__(self) -> str:
        return self.name or f"{len(self.regions)} regions"

    @property
    def longest_delay_ms(self) -> float:
        """The one-way delay of the slowest link."""
        return max(link.delay_ms for link in self._links())

    def region_of(self, member: int | None) -> str:
        """Return the region of a member, by its index; None stands for a client."""
        if member is None:
            return self.clients or self.regions[0]
        places = self.members or self.regions
        return places[member % len(places)]

    def link(self, sender: int | None, receiver: int | None) -> Link:
        """Return the link from one member to another, by their indexes; None stands for a client."""
        return self._between(self.regions.index(self.region_of(sender)), self.regions.index(self.region_of(receiver)))

    def _between(self, row: int, column: int) -> Link:
        return Link(*(each[row][column] if isinstance(each, tuple) else each for each in (self.delay_ms, self.mbit)))

    def _links(self) -> list[Link]:
        places = range(len(self.regions))
        return [self._between(row, column) for row in places for column in places]


FIVE_REGIONS = Topology(
    name="five-regions",
    regions=("virginia", "oregon", "frankfurt", "tokyo", "sao-paulo"),
    delay_ms=(
        (0, 35, 45, 75, 60),
        (35, 0, 70, 50, 90),
        (45, 70, 0, 115, 100),
        (75, 50, 115, 0, 130),
        (60, 90, 100, 130, 0),
    ),
    mbit=100.0,
)
"""A model with round figures: about half the round trips that are usual between data centres in these places."""


def even_network(regions: int = 1, link_ms: float = 0.0, link_mbit: float = 0.0) -> Topology:
    """Return regions at equal distances, without delay inside them. With one region, every link has the delay."""
    places = range(regions)
    rows = tuple(tuple(0.0 if row == column else link_ms for column in places) for row in places)
    name = f"{link_ms:g} ms on every link" if regions == 1 else f"{regions} regions {link_ms:g} ms apart"
    return Topology(
        name=name + (f" at {link_mbit:g} Mbit/s" if link_mbit else ""),
        regions=tuple(f"r{place}" for place in places),
        delay_ms=link_ms if regions == 1 else rows,
        mbit=link_mbit,
    )


def load_network(source: str) -> Topology:
    """Return the built-in network of this name, or that of a TOML file; ConfigurationError if it is neither."""
    if source == FIVE_REGIONS.name:
        return FIVE_REGIONS
    try:
        network = msgspec.toml.decode(Path(source).read_bytes(), type=Topology)
    except OSError as error:
        raise ConfigurationError(f"{source}: {error.strerror}; give a TOML file, or {FIVE_REGIONS.name}") from None
    except (ConfigurationError, *DECODE_ERRORS) as error:
        raise ConfigurationError(f"{source} describes no network: {error}") from None
    # Results are compared by this name, so an edited file must get another one.
    checksum = crc32(msgspec.json.encode(network))
    return msgspec.structs.replace(network, name=f"{network.name or Path(source).stem} ({checksum:08x})")


def fitting_options(spec: EngineSpec, network: Topology | None) -> dict[str, Any]:
    """Return an engine's leader timeout by its option's name: the default, or `TIMEOUT_DELAYS` of the slowest link."""
    least = ceil(TIMEOUT_DELAYS * network.longest_delay_ms) if network else 0
    defaults = spec.options_type()
    return {name: max(least, getattr(defaults, name)) for name in TIMEOUT_OPTIONS if hasattr(defaults, name)}
