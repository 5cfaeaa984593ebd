"""Validate the initial engine and the scheduled engines in a genesis file."""

import re
from collections.abc import Mapping
from typing import Any

import msgspec

from bftkit.core.engine import EngineSpec
from bftkit.core.quorum import FaultModel, Quorum, members_needed
from bftkit.host.config.errors import did_you_mean
from bftkit.host.config.genesis_schema import ClusterSection, SlotsSection
from bftkit.host.config.toml_file import ConfigFile, Values
from bftkit.host.config.toml_positions import KeyPath

Engines = Mapping[str, EngineSpec]
"""The installed engines by name."""

DEFAULT_ENGINE = ClusterSection(id="x").engine


def check_engine(file: ConfigFile, cluster: Values, engines: Engines) -> tuple[str, Values]:
    """Validate the configured and the first engine, and return the first one with its default options filled in."""

    def check(key: str, name: str, place: KeyPath, options: Any) -> tuple[str, Values]:
        if name not in engines:
            hint = did_you_mean(name, engines) or "no engine is installed"
            file.note(("cluster", key), f'the engine "{name}" is not installed', hint)
            return name, {}
        return name, _check_options(file, place, options, engines[name].options_type)

    name, options = cluster.get("engine", DEFAULT_ENGINE), file.content.get("engine_options", {})
    configured = check("engine", name, ("engine_options",), options)
    first, first_options = cluster.get("first_engine_name"), cluster.get("first_engine_options", {})
    if not first or (first, first_options) == (name, options):
        return configured
    return check("first_engine_name", first, ("cluster", "first_engine_options"), first_options)


def _check_options(file: ConfigFile, place: KeyPath, raw: Any, options_type: type[msgspec.Struct]) -> Values:
    """Validate an engine's options and return them with defaults filled in."""
    before = len(file.problems)
    found = file.table(place, raw, options_type)
    if len(file.problems) > before:
        return {}
    try:
        options: Values = msgspec.to_builtins(msgspec.convert(found, options_type))
    except msgspec.ValidationError as error:
        reason = str(error).removesuffix(" - at `$`")
        # The message comes from the engine's own `__post_init__`. If it names an option, put the caret there.
        named = [key for key in found if re.search(rf"\b{re.escape(key)}\b", reason)]
        file.note((*place, named[0]) if named else place, f"invalid engine options: {reason}")
        return {}
    # `render_genesis` writes these options, and TOML has no null.
    return {key: value for key, value in options.items() if value is not None}


def check_schedule(file: ConfigFile, values: Values, engines: Engines, first: EngineSpec | None, members: int) -> None:
    """Check that each engine in `[[epochs]]` is configured correctly and can take over from its predecessor."""
    before = first
    slots = msgspec.convert(values.get("slots", {}), SlotsSection)
    last: Values = {"height": 1}
    for number, entry in enumerate(values.get("epochs", [])):
        place: KeyPath = ("epochs", number)
        moment, name = _check_moment(file, place, entry, slots, last), entry.get("engine")
        engine = engines.get(name) if name is not None else None
        if engine is not None:
            _check_options(file, (*place, "engine_options"), entry.get("engine_options", {}), engine.options_type)
            if before is not None and members:
                _check_successor(file, place, entry, (before, engine), members)
        elif name is not None:
            # Only a warning: the engine may be installed before its epoch begins.
            message = f'the engine "{name}" is not installed: without it this member will stop at {moment}'
            file.note((*place, "engine"), message, did_you_mean(name, engines), severity="warning")
        # If the engine is not installed, this is None, and the next entry is not compared with it.
        before = engine


MOMENTS = ("from_height", "from_time", "from_slot")
"""The keys of an `[[epochs]]` entry that specify when its engine takes over."""


def _check_moment(file: ConfigFile, place: KeyPath, entry: Values, slots: SlotsSection, last: Values) -> str:
    """Validate the start point of an `[[epochs]]` entry and return its description.

    An entry must have exactly one start point, which must be later than those of the previous entries.

    `last` holds the latest height and time seen so far, and is updated in place.
    """
    written = [key for key in MOMENTS if key in file.content["epochs"][place[-1]]]
    if len(written) != 1:
        several = f"an entry needs exactly one of from_height, from_time and from_slot, not {' and '.join(written)}"
        file.note(place, several if written else "the entry lacks from_height, from_time or from_slot", at_key=True)
        return "that epoch"
    (key,) = written
    value = entry.get(key)
    if value is None:
        return "that epoch"  # its problem was reported when the table was read
    moment = value
    if key == "from_slot":
        try:
            moment = slots.start_of(value)
        except ValueError as error:
            file.note((*place, key), str(error))
            return f"slot {value}"
    kind = "height" if key == "from_height" else "time"
    if kind in last and moment <= last[kind]:
        message = f"{moment} does not follow {last[kind]}: entries must be sorted by height and time"
        file.note((*place, key), message)
    last[kind] = moment
    return f"{kind} {moment}" if kind == "height" else str(moment)


def _check_successor(
    file: ConfigFile, place: KeyPath, entry: Values, engines: tuple[EngineSpec, EngineSpec], members: int
) -> None:
    """Report a scheduled hot swap that would reduce the group's fault tolerance."""
    before, after = engines
    model = after.fault_model
    if (before.fault_model, model) == (FaultModel.BYZANTINE, FaultModel.CRASH) and not entry.get("allow_downgrade"):
        message = f"{entry['engine']} tolerates only crashes, but the previous engine tolerates Byzantine faults"
        file.note((*place, "engine"), message, "set allow_downgrade = true to swap anyway")
    elif Quorum.of(before.fault_model, members).faults and not Quorum.of(model, members).faults:
        message = f"{members} members tolerate no {model.value} fault: you need {members_needed(model, 1)} by then"
        file.note((*place, "engine"), message, severity="warning")
