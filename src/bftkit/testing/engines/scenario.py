"""Golden scenarios: scripts that drive a group of engines, together with the expected message traces.

A scenario consists of sections: comments and commands, a line `----`, and the trace up to the next empty line. When it
is replayed, it must give the same trace, so a change of the protocol shows as a change of text. The commands:

::

    cluster MEMBERS [twins=T] [interval=K] [seed=S] [powers=A,B,...] [first_leaders=A,B,...] [ENGINE_OPTION=VALUE ...]
    submit BLOCK [to MEMBER ...]                  give a new block to some members as work, or to all
    cut MEMBER ...                                partition these members from the others
    lose TYPE [of MEMBER to MEMBER ...]           drop the messages of a type on these links, or on all
    loss PERCENT | repeat PERCENT | replay PERCENT | delay SHORTEST LONGEST
    heal                                          clear all network faults
    lie NAME MEMBER                               give a member the named Byzantine behaviour
    byzantine MEMBER ...                          give these members to the adversary
    on KIND vVIEW [pPOSITION] TACTIC ...          plan a move of the adversary: see `bftkit.testing.adversary.moves`
    crash MEMBER [after OUTPUTS | permanently]    now, after OUTPUTS more outputs, or permanently
    crash MEMBER if tolerated                     permanently, unless the members that are gone would be too powerful
    restart MEMBER | restart all
    run MILLISECONDS
    attack PHASES                                 let the adversary run the group for this many phases
    await MILLISECONDS                            wait until all live members have decided everything
    settle MILLISECONDS                           heal, restart all, and wait likewise
    status

After `hold`, and until the next `attack`, nothing happens but what these commands say. A SUBJECT is a block and a view
as in a trace, such as `[b1] v2`, or `nil v2` for the votes that are for no block:

::

    hold
    show proposal SUBJECT to MEMBER ...           a member that lacks the block then waits for `show blocks`
    show votes SUBJECT [below POWER] to MEMBER ...           one by one, with a copy from each Byzantine member
    show certificates SUBJECT [below POWER] to MEMBER ...    the same votes in one message from a Byzantine member
    show lies vVIEW to MEMBER ...                 Byzantine votes of each kind, for no block and for unknown values
    show blocks to MEMBER ...                     answer the open requests for validation
    show rest to MEMBER ...                       let these members exchange their other messages
    forge SUBJECT beside|after SUBJECT            build a Byzantine proposal: a sibling or a child of another
    forge #NUMBER from SUBJECT                    build a random variant of a Byzantine proposal
    make timeout|restart|compact|submit MEMBER ...           as the move of that name, but now
    catch-up MEMBER ...                           let these hosts copy the longest log

In `first_leaders`, `A*N` makes member A lead N views.
The first T members have twins, which are numbered after the members. `leader` in place of a member's number means the
leader according to the first live member. A member that crashed permanently is never restarted. `await` and `settle`
raise `Violation` if not everything is decided in time.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from itertools import product
from typing import Any, get_args

import msgspec

from bftkit.core.checkpoint import CHECKPOINT_KIND
from bftkit.core.engine import EngineSpec
from bftkit.core.leader_schedule import FirstLeaders
from bftkit.testing.adversary.moves import MOVE_SYNTAX, Tactic, parse_move
from bftkit.testing.adversary.phases import ALL, BLOCKS, DECISION, SORTS
from bftkit.testing.engines.adversarial_group import HOSTED, AdversarialGroup
from bftkit.testing.engines.group import EngineGroup, GroupSettings, Rewrite
from bftkit.testing.engines.instance import NEVER, Instance, context_of
from bftkit.testing.engines.scripted_group import ScriptedGroup, Subject
from bftkit.testing.violation import Violation

BEGIN_OF_TRACE = "----"

Lie = Callable[[int, EngineGroup], Rewrite]
"""A function that creates a Byzantine behaviour, given the member's index and the group."""


class ScenarioError(ValueError):
    """Raised when a scenario line is invalid or cannot be executed."""


class Scenario:
    """Executes a scenario script line by line on a group of engines."""

    def __init__(
        self,
        spec: EngineSpec,
        lies: Mapping[str, Lie] | None = None,
        *,
        settings: GroupSettings | None = None,
        prepare: Callable[[AdversarialGroup], None] = lambda group: None,
    ) -> None:
        self._spec = spec
        self._types = [each.__name__ for each in get_args(spec.messages) or (spec.messages,)]
        self._lies = lies or {}
        self._settings = settings or GroupSettings(traced=True)
        self._prepare = prepare
        """Called with each new group before it starts."""
        self._group: ScriptedGroup | None = None
        self._cuts: list[tuple[int, int]] = []
        self._losses: set[tuple[str, int, int]] = set()
        self._gone: list[int] = []

    @property
    def group(self) -> ScriptedGroup:
        """Return the group created by the most recent `cluster` command."""
        if self._group is None:
            raise ScenarioError("a scenario must begin with the command `cluster`")
        return self._group

    def take_trace(self) -> list[str]:
        """Return the trace lines recorded since the previous call."""
        trace = list(self.group.trace)
        self.group.trace.clear()
        return trace

    def execute(self, line: str) -> None:
        """Execute one scenario line, ignoring comments and empty lines.

        Raises:
            ScenarioError: The line is not a valid command.
        """
        if not line.strip() or line.startswith("#"):
            return
        word, *words = line.split()
        command = _COMMANDS.get(word)
        if command is None:
            raise ScenarioError(f"unknown command: {line}; use one of {', '.join(_COMMANDS)}")
        form, pattern, execute = command
        found = re.fullmatch(pattern, " ".join(words))
        if found is None:
            raise ScenarioError(f"invalid syntax: {line!r}; expected {form}")
        try:
            execute(self, *found.groups())
        except ScenarioError as error:
            raise ScenarioError(f"{line}: {error}") from error

    def _instances(self, words: str | None) -> list[int]:
        """Parse a space-separated list of instances.

        Raises:
            ScenarioError: An instance does not exist.
        """
        group = self.group
        numbers: list[int] = []
        for word in (words or "").split():
            if word == "leader":
                live = next((one for one in group.instances if one.alive), None)
                leader = live.engine.leader if live is not None else None
                numbers.append(leader if leader is not None else 0)
            else:
                numbers.append(_below(len(group.instances), word))
        return numbers

    def _cluster(self, members: str, settings: str) -> None:
        values = dict(setting.split("=", 1) for setting in settings.split())
        seed, interval, twins = (int(values.pop(key, default)) for key, default in _OWN_SETTINGS.items())
        runs = re.findall(r"(\d+)(?:\*(\d{1,3}))?", values.pop("first_leaders", ""))
        first = tuple(_below(int(members), leader) for leader, count in runs for _ in range(int(count or 1)))
        if not re.fullmatch(r"\d+(,\d+)*", values.get("powers", "1")):
            raise ScenarioError("`powers` must list one positive integer for each member, such as powers=33,1,33,33")
        try:
            powers = tuple(map(int, values.pop("powers").split(","))) if "powers" in values else None
            rotation = context_of(self._spec, int(members), settings=GroupSettings(powers=powers)).leaders
            options = msgspec.convert(values, self._spec.options_type, strict=False)
        except (ValueError, msgspec.ValidationError) as error:
            raise ScenarioError(str(error)) from error
        leaders = FirstLeaders(first, rotation) if first else self._settings.leaders
        made = msgspec.structs.replace(
            self._settings, options=options, interval=interval, leaders=leaders, powers=powers
        )
        self._heal()
        self._gone = []
        identity = (*range(int(members)), *range(twins))
        group = self._group = ScriptedGroup(self._spec, int(members), seed, identity=identity, settings=made)
        group.deliverable = self._passes
        self._prepare(group)
        group.start()

    def _passes(self, sender: int, receiver: int, what: Any) -> bool:
        return (type(what).__name__, sender, receiver) not in self._losses

    def _submit(self, block: str, to: str | None) -> None:
        receivers = self._instances(to) if to is not None else None
        self.group.submit(block, receivers)

    def _cut(self, members: str) -> None:
        away, every = self._instances(members), range(len(self.group.instances))
        self._set_cuts([(one, other) for one, other in product(every, every) if (one in away) != (other in away)])

    def _set_cuts(self, cuts: list[tuple[int, int]]) -> None:
        for link in self._cuts:
            self.group.network.heal(*link)
        self._cuts = cuts
        for link in cuts:
            self.group.network.cut(*link)

    def _lose(self, kind: str, sender: str | None, receivers: str | None) -> None:
        kinds = [*self._types, *(one.__name__ for one in HOSTED)]
        if kind not in kinds:
            raise ScenarioError(
                f"unknown message type for {self._spec.name}: {kind!r}; expected one of {', '.join(kinds)}"
            )
        every = range(len(self.group.instances))
        self._losses.update(product([kind], self._instances(sender) or every, self._instances(receivers) or every))

    def _move(self, words: str) -> None:
        try:
            move = parse_move(f"on {words}", len(self.group.instances))
        except ValueError as error:
            raise ScenarioError(str(error)) from error
        kinds = [*self._spec.signing, *self._types, CHECKPOINT_KIND, DECISION, BLOCKS]
        for phase in filter(None, (move.phase, move.earlier)):
            known = [*SORTS, ALL] if phase.position is None else kinds
            if phase.kind not in known:
                raise ScenarioError(f"unknown kind {phase.kind!r}; expected one of {', '.join(known)}")
        self.group.adversary.plan(move)

    def _byzantine(self, members: str) -> None:
        for number in self._instances(members):
            self.group.instances[number].honest = False

    def _attack(self, phases: str) -> None:
        self.group.attack(int(phases))

    def _hold(self) -> None:
        self.group.hold()

    @property
    def _held(self) -> ScriptedGroup:
        if not self.group.is_held:
            raise ScenarioError("this command must follow `hold`")
        return self.group

    def _show(self, what: str, members: str) -> None:
        group, receivers = self._held, self._instances(members)
        match what.split():
            case ["blocks"]:
                group.show_blocks(receivers)
            case ["rest"]:
                group.show_rest(receivers)
            case ["lies", view]:
                group.show_lies(int(view[1:]), receivers)
            case ["proposal", block, view]:
                group.show_proposal(_subject(block, view), receivers)
            case [form, block, view, *limit]:
                show = group.show_votes if form == "votes" else group.show_certificates
                show(_subject(block, view), receivers, int(limit[1]) if limit else None)

    def _forge(self, words: str) -> None:
        group = self._held
        match words.split():
            case [seed, "from", block, view]:
                group.propose(group.variant(_subject(block, view), int(seed[1:])))
            case [block, view, relation, *model]:
                build = group.sibling if relation == "beside" else group.child
                group.propose(build(_subject(*model), block.strip("[]"), int(view[1:])))

    def _make(self, tactic: str, members: str) -> None:
        self._held.make(Tactic(tactic), self._instances(members))

    def _catch_up(self, members: str) -> None:
        self._held.catch_up(self._instances(members))

    def _loss(self, percent: str) -> None:
        self.group.loss = int(percent) / 100

    def _repeat(self, percent: str) -> None:
        self.group.repeat = int(percent) / 100

    def _replay(self, percent: str) -> None:
        self.group.replay = int(percent) / 100

    def _delay(self, shortest: str, longest: str) -> None:
        self.group.delay_ms = (int(shortest), max(int(shortest), int(longest)))

    def _heal(self) -> None:
        self._set_cuts([])
        self._losses = set()
        if self._group is not None:
            self._group.loss = self._group.repeat = self._group.replay = 0.0
            self._group.delay_ms = (1, 1)

    def _lie(self, name: str, member: str) -> None:
        if name not in self._lies:
            raise ScenarioError(f"unknown behaviour {name!r}; available: {', '.join(self._lies) or 'none'}")
        (byzantine,) = self._instances(member)
        self.group.corrupt(byzantine, self._lies[name](byzantine, self.group))

    def _crash(self, member: str, outputs: str | None, permanently: str | None) -> None:
        (victim,) = self._instances(member)
        if permanently == "if tolerated" and not self.group.quorum.tolerates([*self._gone, victim]):
            return
        if permanently is not None:
            self._gone.append(victim)
        if outputs is None:
            self.group.crash(victim)
        elif self.group.instances[victim].alive:
            self.group.instances[victim].crash_after = int(outputs)

    def _restart(self, member: str) -> None:
        numbers = range(len(self.group.instances)) if member == "all" else self._instances(member)
        for number in numbers:
            if number not in self._gone:
                self.group.restart(number)

    def _run(self, milliseconds: str) -> None:
        self.group.run(int(milliseconds))

    def _await(self, milliseconds: str) -> None:
        honest = [one for one in self.group.instances if one.honest and one.alive]
        self.group.run_until(lambda: all_decided(honest), int(milliseconds))

    def _settle(self, milliseconds: str) -> None:
        self._heal()
        for instance in self.group.instances:
            # Otherwise a planned crash could strike after the restart.
            instance.crash_after = NEVER
        self._restart("all")
        self._await(milliseconds)

    def _status(self) -> None:
        for line in self.group.states():
            self.group.add_trace(line)


def _subject(block: str, view: str) -> Subject:
    return Subject(block, int(view.removeprefix("v")))


def _below(bound: int, word: str) -> int:
    if int(word) >= bound:
        raise ScenarioError(f"member {word} is out of range: expected 0 to {bound - 1}")
    return int(word)


def all_decided(instances: Sequence[Instance]) -> bool:
    """Return whether every instance has decided every block that any of the instances stores."""
    return all(one.decided.keys() >= holder.blocks for holder in instances for one in instances)


_OWN_SETTINGS = {"seed": 0, "interval": 4, "twins": 0}
"""Defaults for the group-level settings of the `cluster` command.

Any other setting is passed to the engine as an option.
"""

_MEMBER, _NUMBER = r"(\d+|leader)", r"(\d+)"
_MEMBERS = r"((?:\d+|leader)(?: (?:\d+|leader))*)"
_SUBJECT = r"(?:\[\S*\]|nil) v\d{1,9}"
_SHOWN = rf"blocks|rest|lies v\d{{1,9}}|proposal {_SUBJECT}|(?:votes|certificates) {_SUBJECT}(?: below \d+)?"

_COMMANDS: dict[str, tuple[str, str, Callable[..., None]]] = {
    "cluster": ("cluster MEMBERS [SETTING=VALUE ...]", rf"{_NUMBER}((?: \w+=\S+)*)", Scenario._cluster),
    "submit": ("submit BLOCK [to MEMBER ...]", rf"(\S+)(?: to {_MEMBERS})?", Scenario._submit),
    "cut": ("cut MEMBER ...", _MEMBERS, Scenario._cut),
    "lose": ("lose TYPE [of MEMBER to MEMBER ...]", rf"(\w+)(?: of {_MEMBER} to {_MEMBERS})?", Scenario._lose),
    "on": (MOVE_SYNTAX, "(.+)", Scenario._move),
    "byzantine": ("byzantine MEMBER ...", _MEMBERS, Scenario._byzantine),
    "attack": ("attack PHASES", _NUMBER, Scenario._attack),
    "hold": ("hold", "", Scenario._hold),
    "show": (
        "show proposal|votes|certificates [BLOCK] vVIEW to MEMBER ..., show lies vVIEW to MEMBER ..., "
        "or show blocks|rest to MEMBER ...",
        f"({_SHOWN}) to {_MEMBERS}",
        Scenario._show,
    ),
    "forge": (
        "forge [BLOCK] vVIEW beside|after [BLOCK] vVIEW, or forge #NUMBER from [BLOCK] vVIEW",
        rf"((?:{_SUBJECT} (?:beside|after)|#\d+ from) {_SUBJECT})",
        Scenario._forge,
    ),
    "make": (
        "make timeout|restart|compact|submit MEMBER ...",
        f"(timeout|restart|compact|submit) {_MEMBERS}",
        Scenario._make,
    ),
    "catch-up": ("catch-up MEMBER ...", _MEMBERS, Scenario._catch_up),
    "loss": ("loss PERCENT", _NUMBER, Scenario._loss),
    "repeat": ("repeat PERCENT", _NUMBER, Scenario._repeat),
    "replay": ("replay PERCENT", _NUMBER, Scenario._replay),
    "delay": ("delay SHORTEST LONGEST", f"{_NUMBER} {_NUMBER}", Scenario._delay),
    "heal": ("heal", "", Scenario._heal),
    "lie": ("lie NAME MEMBER", rf"(\S+) {_MEMBER}", Scenario._lie),
    "crash": (
        "crash MEMBER [after OUTPUTS | permanently | if tolerated]",
        f"{_MEMBER}(?: after {_NUMBER}| (permanently|if tolerated))?",
        Scenario._crash,
    ),
    "restart": ("restart MEMBER | restart all", r"(\d+|all)", Scenario._restart),
    "run": ("run MILLISECONDS", _NUMBER, Scenario._run),
    "await": ("await MILLISECONDS", _NUMBER, Scenario._await),
    "settle": ("settle MILLISECONDS", _NUMBER, Scenario._settle),
    "status": ("status", "", Scenario._status),
}
"""Maps each command to its usage string, its argument pattern, and the method that receives the matched groups."""


def replay_scenario(text: str, spec: EngineSpec, lies: Mapping[str, Lie] | None = None) -> str:
    """Run a scenario and return its text with updated traces.

    Raises:
        ScenarioError: A line cannot be executed.
        Violation: The engine breaks a rule. A note on the exception holds the trace.
    """
    scenario = Scenario(spec, lies)
    out: list[str] = []
    in_trace = False
    for line in text.splitlines():
        # Skip the old trace: the new one takes its place.
        if in_trace and line.strip():
            continue
        in_trace = line == BEGIN_OF_TRACE
        out.append(line)
        if in_trace:
            out += scenario.take_trace()
        else:
            try:
                scenario.execute(line)
            except Violation as violation:
                violation.add_note("\n".join(scenario.take_trace()))
                raise
    return "\n".join(out) + "\n"
