"""The state of typed applications, broken on purpose: its tree, its versions, and the rule for all fields."""

from collections.abc import Callable
from functools import partial
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from bftkit.app.typed.machine import interface_of
from bftkit.errors import StateDamaged
from bftkit.protocol.state import nodes
from bftkit.protocol.state.proof import prove_value
from bftkit.protocol.state.stream import verify_chunk
from bftkit.testing.faults.profile import Profile
from bftkit.testing.sim.workload import Workload
from bftkit.testing.sim.world import World
from tests.app.typed import test_parts, test_schema, test_table, test_transaction, test_values
from tests.app.typed.registry import Registry
from tests.mutants.library.schedules import AWAY, CRASHES, POWER_CUTS
from tests.mutants.runner import ArrangedSchedules, DirectCheck, Hunt, Mutant, doing_nothing, rewriting
from tests.protocol.state import test_nodes, test_proof, test_stream, test_tree, test_versions
from tests.protocol.state.states import rows_with, sample


def _on_tables(profile: Profile, faults: str) -> ArrangedSchedules:
    def arrange(seed: int) -> World:
        interface = interface_of(Registry)
        workload = Workload(Registry, interface.make_command, make_query=interface.make_query)
        return World(seed, profile, workload=workload)

    arrange.__doc__ = f"An application on tables, {faults}."
    return ArrangedSchedules(arrange, count=60)


CRASHING = _on_tables(CRASHES, "members that crash")
WITHOUT_POWER = _on_tables(POWER_CUTS, "power cuts")
FETCHING = _on_tables(AWAY, "members that need a snapshot")


def _by(test: Callable[..., None], *arguments: Any) -> DirectCheck:
    """Return a hunt by a unit test, for a rule that all replicas break alike, or that only an attacker meets."""

    def look() -> str | None:
        try:
            test(*arguments)
        except (AssertionError, StateDamaged, pytest.fail.Exception):
            return f"{test.__name__} fails"
        return None

    look.__doc__ = test.__name__.removeprefix("test_").replace("_", " ").strip().capitalize()
    return DirectCheck(look)


def _look_at_size() -> str | None:
    """A chunk with a false size of the state is refused."""
    source = test_stream.Source(sample(60))
    is_accepted = verify_chunk(source.checkpoint, replace(source.head, size=1 << 60), 0, *source.chunk(0))
    return "a state of an exabyte is accepted" if is_accepted else None


def _look_at_neighbours() -> str | None:
    """A proof shows no other row."""
    rows = rows_with({b"mine": b"1", b"theirs": b"secret"})
    return "it shows one" if b"secret" in b"".join(prove_value(rows.nodes, rows.trees, b"mine")) else None


def _a_recursion_ends_at_the_same_depth() -> None:
    with TemporaryDirectory() as directory:
        test_transaction.test_a_recursion_ends_at_the_same_depth_with_warm_and_cold_caches("read", Path(directory))


def _an_edit_is_named(edit: str) -> None:
    with pytest.MonkeyPatch.context() as monkeypatch:
        test_schema.test_an_incompatible_edit_is_named(partial(test_schema.edited, monkeypatch, ""), edit)


def _never_merging(original: Any) -> Any:
    def subtree(self: Any, ref: Any, depth: int, changes: Any) -> Any:
        with pytest.MonkeyPatch.context() as monkeypatch:
            monkeypatch.setattr("bftkit.protocol.state.tree.children_of", lambda node: [(b"", 1, False, 0)])
            return original(self, ref, depth, changes)

    return subtree


def _without_checksum(original: Any) -> Any:
    def open_record(record: bytes) -> Any:
        body = record[nodes.HASHED_BYTES :]
        return original(record[: nodes.PATH_BYTES] + sha256(body).digest() + body)

    return open_record


def _by_number(original: Any) -> Any:
    def leaf(self: Any, ref: Any) -> Any:
        cache = vars(self).setdefault("by_number", {})
        if ref[3] not in cache:
            cache[ref[3]] = original(self, ref)
        return cache[ref[3]]

    return leaf


def _trusting_the_size(original: Any) -> Any:
    def verify_chunk(checkpoint: Any, head: Any, number: int, chunk: bytes, proof: Any) -> bool:
        return bool(original(checkpoint, head, number, chunk, proof) or head.size > 1 << 40)

    return verify_chunk


def _with_whole_leaves(original: Any) -> Any:
    def prove_value(*arguments: Any) -> Any:
        with pytest.MonkeyPatch.context() as monkeypatch:
            monkeypatch.setattr("bftkit.protocol.state.proof.HASHED_BYTES", None)
            return original(*arguments)

    return prove_value


def _keeping_objects(original: Any) -> Any:
    return lambda self, *arguments, may_write, keeps_objects=False: original(
        self, *arguments, may_write=may_write, keeps_objects=True
    )


def _keeping_keys(original: Any) -> Any:
    def undo(self: Any) -> None:
        self._indexed = []
        original(self)

    return undo


def _keeping_rows(original: Any) -> Any:
    return lambda self: self._save({})


def _forgetting(original: Any) -> Any:
    def fail(self: Any, error: Any) -> None:
        try:
            original(self, error)
        finally:
            self.rows.failure = None

    return fail


def _reading_all_keys(original: Any) -> Any:
    return lambda self, start, stop, limit, reverse: original(self, start, stop, 1 << 30, reverse)[:limit]


def _mutant(name: str, breaks: str, target: str, make: Callable[[Any], Any], *hunts: Hunt) -> Mutant:
    return Mutant(f"tables: {name}", breaks, f"bftkit.{target}", make, hunts)


MUTANTS = (
    _mutant(
        "subtrees are never merged",
        "The root depends on when a replica has hashed its rows, and not on the content alone.",
        "protocol.state.tree:_Update.subtree",
        _never_merging,
        CRASHING,
        _by(test_tree.test_many_small_rows_come_and_go_in_any_order),
    ),
    _mutant(
        "the keys themselves are the paths",
        "Keys with a common beginning make the tree deep.",
        "protocol.state.nodes:path_of",
        lambda original: lambda key, piece=0: key[:8].ljust(8) + original(key, piece)[8:],
        _by(test_tree.test_chosen_keys_do_not_make_the_tree_deep, lambda: [b"x" * 9 + b"%d" % n for n in range(99)]),
    ),
    _mutant(
        "rows have no checksum",
        "A flipped bit changes the value of a row.",
        "protocol.state.nodes:open_record",
        _without_checksum,
        _by(test_nodes.test_a_flipped_bit_never_gives_a_wrong_value_whatever_is_cached),
    ),
    _mutant(
        "nodes are cached by number",
        "A damaged link leads to another node in the cache, which is not verified.",
        "protocol.state.nodes:NodeStore.leaf",
        _by_number,
        _by(test_nodes.test_a_flipped_bit_never_gives_a_wrong_value_whatever_is_cached),
    ),
    _mutant(
        "replaced nodes are deleted at once",
        "The state of a stable checkpoint cannot be read any more.",
        "protocol.state.versions:_Change.retire",
        lambda original: lambda self, numbers, last_number: self.removed.extend(numbers),
        FETCHING,
        CRASHING,
    ),
    _mutant(
        "released versions stay",
        "The database grows with each checkpoint.",
        "protocol.state.versions:_Change.collect",
        doing_nothing,
        _by(test_versions.test_a_released_version_frees_its_nodes_while_older_and_newer_ones_are_kept),
    ),
    _mutant(
        "a return keeps the later keys",
        "A replica that returns to a checkpoint scans other rows than it has.",
        "protocol.state.tree:differing_keys",
        lambda original: lambda *trees: (),
        _by(test_versions.test_a_return_to_a_version_brings_back_its_keys),
    ),
    _mutant(
        "a full disk loses keys",
        "The keys that the database has undone are not written again.",
        "protocol.state.rows:Rows.rewrite_keys",
        doing_nothing,
        _by(test_versions.test_a_commit_after_a_full_disk_has_all_keys),
    ),
    _mutant(
        "the scan reads nothing",
        "Damage stays unseen until a command or a peer needs the row.",
        "protocol.state.versions:StateVersions.scan",
        lambda original: lambda self, most_bytes: True,
        _by(test_versions.test_the_scan_finds_a_key_that_the_index_lacks),
    ),
    _mutant(
        "a loaded state has no keys",
        "A replica that has fetched a snapshot scans empty tables.",
        "protocol.state.stream:Loader.tree",
        lambda original: lambda self, ref, is_indexed: original(self, ref, is_indexed=False),
        FETCHING,
    ),
    _mutant(
        "a source names the size of the state",
        "A lying source makes a replica wait for, and reserve, a state of any size.",
        "protocol.state.stream:verify_chunk",
        _trusting_the_size,
        DirectCheck(_look_at_size),
    ),
    _mutant(
        "any root is the certified one",
        "A proof or a chunk of another state is accepted.",
        "protocol.state.stream:Trees.are_of",
        lambda original: lambda self, checkpoint: True,
        _by(test_proof.test_a_proof_of_another_state_is_refused),
    ),
    _mutant(
        "a proof has whole leaves",
        "The proof of a row shows the values of its neighbours.",
        "protocol.state.proof:prove_value",
        _with_whole_leaves,
        DirectCheck(_look_at_neighbours),
    ),
    _mutant(
        "objects outlive their command",
        "Changes in place are not in the root, and a restart loses them.",
        "app.typed.transaction:ObjectState.run",
        _keeping_objects,
        msgspec.structs.replace(CRASHING, first=14),
    ),
    _mutant(
        "a failed command keeps its keys",
        "The index of the keys differs from the rows after a command has raised.",
        "app.typed.transaction:ObjectState._undo",
        _keeping_keys,
        CRASHING,
    ),
    _mutant(
        "a failed command keeps its rows",
        "A command that raises has changed the state.",
        "app.typed.transaction:ObjectState._undo",
        _keeping_rows,
        _by(test_transaction.test_a_command_that_fails_has_changed_nothing, test_transaction.OnNode, "Rejected"),
    ),
    _mutant(
        "a query may assign",
        "A query sees changes that no command has made.",
        "app.typed.transaction:ObjectState._require_writable",
        doing_nothing,
        _by(test_transaction.test_a_query_cannot_change_the_state, test_transaction.OnNode),
    ),
    _mutant(
        "a command may catch an error of the database",
        "A replica with a damaged database answers with another result than the others.",
        "app.typed.transaction:ObjectState.fail",
        _forgetting,
        _by(
            test_transaction.test_user_code_cannot_turn_an_error_of_the_database_into_a_result,
            test_transaction.replace_error,
        ),
    ),
    _mutant(
        "a read reserves no stack",
        "A recursive command fails earlier on a replica with a cold cache.",
        "app.typed.transaction:DATABASE_CALLS",
        lambda original: 0,
        _by(_a_recursion_ends_at_the_same_depth),
    ),
    _mutant(
        "a scan fetches all keys",
        "A scan costs the size of the table, and not what it returns.",
        "app.typed.transaction:ObjectState.keys",
        _reading_all_keys,
        _by(test_table.test_a_scan_costs_what_it_returns_also_after_many_deletions_at_the_front),
    ),
    _mutant(
        "a set is stored as a list",
        "Each replica stores its elements in another order.",
        "app.typed.values:_require_same_types",
        doing_nothing,
        _by(test_values.test_a_misfit_is_refused_with_one_kind_of_error, "set for list"),
    ),
    _mutant(
        "a default that can be changed is left out",
        "All rows share that one object until the next restart.",
        "app.typed.shapes:_is_mutable",
        lambda original: lambda value: False,
        _by(test_values.test_decoded_values_share_no_default_that_can_be_changed),
    ),
    _mutant(
        "defaults are stored",
        "A program with a new attribute computes another root than the one before it.",
        "app.typed.values:ValueCodec.encode",
        rewriting("self._decode_wire is None", "True"),
        _by(test_schema.test_a_new_attribute_is_stored_only_after_the_upgrade),
    ),
    _mutant(
        "any type continues any other",
        "A program starts on rows that it reads differently.",
        "app.typed.schema:_shape_differences",
        lambda original: lambda place, old, new: (),
        _by(_an_edit_is_named, "renamed attribute"),
    ),
    _mutant(
        "two procedures may have one name",
        "A call of a part's command runs another method.",
        "app.typed.machine:_place_procedures",
        rewriting("if first is not part or any", "if False and any"),
        _by(test_parts.test_classes_that_do_not_combine_are_refused, test_parts.Hiding),
    ),
)
"""All of them."""
