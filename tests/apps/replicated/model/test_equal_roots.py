"""Members agree although they differ in their program, or in what their process has done before."""

from dataclasses import make_dataclass
from itertools import count
from typing import Annotated, Any, Literal, cast

import pytest

from bftkit import Index, Replicated, Table, command
from bftkit.apps.replicated.execution.results import CommandFailure
from bftkit.apps.replicated.model.table import indexes_in
from tests.apps.replicated.model.test_index_upgrades import AgedUser, User, hosted
from tests.apps.replicated.state.states import small_nodes

SCRIPTS = []
NUMBERS = count()


def program(table: Any, initial=(), **fields):
    class Club(Replicated, name="club"):
        rows: table

        def __init__(self):
            super().__init__(rows=dict(initial), **{name: value for name, (_, _, value) in fields.items()})

        @command
        def run(self) -> Any:
            return SCRIPTS[-1](self)

    defaults = {name: default for name, (_, default, _) in fields.items()}
    return type("Club", (Club,), {"__annotations__": {name: kind for name, (kind, _, _) in fields.items()}, **defaults})


def run(member, script):
    SCRIPTS[:] = [script]
    return member.call(type(member.application).run)


def sized(*names, is_filled=False):
    size: Any = cast(Any, Literal)[names]
    row: Any = make_dataclass("Row", [("size", size)])
    return program(Annotated[Table[size, row], Index("size")], {name: row(name) for name in names if is_filled})


def numbered(*names):
    row: Any = make_dataclass("Row", [("size", cast(Any, Literal)[names])])
    return program(Table[int, row], list(enumerate(map(row, names))))


USERS = {key: User("Bern") for key in range(40)}
PROGRAMS = {
    "field": lambda: (program(Table[int, User], USERS), program(Table[int, User], USERS, fee=(int, 0, 5))),
    "table": lambda: (program(Table[int, User]), program(Table[int, User], guests=(Table[int, User], {}, USERS))),
    "attribute": lambda: (
        program(Table[int, User], USERS),
        program(Table[int, AgedUser], {key: AgedUser("Bern", 30) for key in USERS}),
    ),
    "attribute of a field": lambda: (
        program(Table[int, int], chair=(User, User("Bern"), User("Bern"))),
        program(Table[int, int], chair=(AgedUser, AgedUser("Bern"), AgedUser("Bern", 30))),
    ),
    "key": lambda: (sized("S", is_filled=True), sized("S", "M", is_filled=True)),
    "value": lambda: (numbered("S"), numbered("S", "M")),
}


@pytest.mark.parametrize("addition", PROGRAMS)
@small_nodes()
def test_a_newer_init_builds_the_first_state_without_its_additions(addition):
    old, new = PROGRAMS[addition]()
    assert hosted(new, old).machine.state_root() == hosted(old, old).machine.state_root()


NEW_VALUE_USES = {
    "get": lambda self: self.rows.get("M"),
    "delete": lambda self: self.rows.__delitem__("M"),
    "scan": lambda self: list(self.rows.keys(start="M")),
    "filter": lambda self: bool(self.rows.filter(size="M")),
    "store": lambda self: self.rows.__setitem__("M", self.rows["S"]),
}


@pytest.mark.parametrize("use", NEW_VALUE_USES)
def test_both_programs_treat_a_new_value_of_a_literal_alike(use):
    old, new = PROGRAMS["key"]()
    before, after = (run(hosted(each, old), NEW_VALUE_USES[use]) for each in (old, new))
    assert before == after
    assert (before == CommandFailure("TypeError")) == (use == "store")


def deepest_success(use):
    """Return a script that calls `use` with ever more room, and returns the depth of the first success."""

    def descend(self, depth=0):
        try:
            return descend(self, depth + 1)
        except RecursionError:
            use(self)
            return depth

    return descend


FIRST_USES = {"table": lambda self: self.rows, "lookup": lambda self: self.rows.filter(age=1).keys()}


@pytest.mark.parametrize("use", FIRST_USES)
def test_the_first_use_needs_no_more_stack_than_later_uses(use):
    row: Any = int
    for _ in range(6):  # a deep schema that this process has never decoded
        row = make_dataclass("Row", [("age", int), (f"inner{next(NUMBERS)}", row)])
    club = program(Annotated[Table[int, row], Index("age")])
    member, script = hosted(club, club), deepest_success(FIRST_USES[use])
    run(member, lambda self: 0)  # the first block reads the schema
    decoded = indexes_in.cache_info().misses  # decoding needs the C stack, which `script` cannot measure
    assert run(member, script) == run(member, script) > 700
    assert indexes_in.cache_info().misses == decoded
