"""A Tendermint engine that was written without knowledge of the kit, optionally with changed rules."""

from functools import cache
from pathlib import Path

from bftkit.core.engine import EngineSpec
from tests.testing.template.simplex import edited, imported

PACKAGE = Path(__file__).with_name("bftkit_tendermint")


@cache
def tendermint_spec(*edits: tuple[str, str]) -> EngineSpec:
    """Return the engine. Each edit replaces a string that occurs exactly once in its modules."""
    sources = {path.stem: path.read_text(encoding="utf-8") for path in PACKAGE.glob("*.py")}
    return imported("tendermint", edited(sources, edits))


_LOCKED = "h.locked_round > valid_round and h.locked_value != value"
_PRECOMMIT_NIL = 'elif name == "prevote" and h.step == PREVOTE:\n'

FORKING: dict[str, tuple[tuple[str, str], ...]] = {
    "compaction loses the lock": ((", *([Lock(self.locked)] if self.locked else []))", ",)"),),
    "any polka unlocks": ((_LOCKED, "h.locked and valid_round < 0 and h.locked_value != value"),),
    "no lock": ((_LOCKED, "False"),),
    "a restart loses the lock": (("outputs.Persist((*basis, message))", "outputs.Persist((message,))"),),
    "a restart keeps the first lock": (
        ("h.locked = record.polka", "h.locked = record.polka if self.out_of_replay else h.locked or record.polka"),
        (
            "        for each in (each for record",
            "        self.out_of_replay = False\n        for each in (each for record",
        ),
        (
            "            self.apply(each)\n\n    def at",
            "            self.apply(each)\n        self.out_of_replay = True\n\n    def at",
        ),
    ),
    "the lock is never replaced": (("h.locked = record.polka", "h.locked = h.locked or record.polka"),),
    "a lock on the same value keeps its round": (
        (
            "h.locked = record.polka",
            "h.locked = h.locked if h.locked and h.locked.refs == record.polka.refs else record.polka",
        ),
    ),
    "the valid round needs no polka": (
        ('valid_round >= 0 and h.quorum_for("prevote", valid_round) != value', "False"),
    ),
    "the valid round's polka may be for any value": (
        ('h.quorum_for("prevote", valid_round) != value', 'h.quorum_for("prevote", valid_round) is None'),
    ),
    "a nil precommit unlocks": ((_PRECOMMIT_NIL, f"{_PRECOMMIT_NIL}            h.locked = None\n"),),
    "an old polka is precommitted": (
        ("round == h.round and h.step == PREVOTE", "round <= h.round and h.step == PREVOTE"),
    ),
    "a lock expires after two rounds": ((_LOCKED, f"{_LOCKED} and h.round <= h.locked_round + 2"),),
    "skipping a round unlocks": (
        (
            "            self.start_round(h, round)",
            "            self.start_round(h, round)\n            h.locked = None",
        ),
    ),
    "a polka one round older unlocks": (
        ("h.locked_round > valid_round and", "h.locked_round > valid_round + (valid_round >= 0) and"),
    ),
}
"""Edits that each let the engine fork with one Byzantine member of four."""

COUNTING_HEADS = (
    "self.context, self.quorum = context, context.membership.quorum",
    "self.context, self.quorum = context, core.Quorum.of(core.FaultModel.BYZANTINE, len(context.membership))",
)
"""An edit that gives every member one vote, whatever its power."""
