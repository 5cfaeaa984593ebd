"""The state of typed applications, broken on purpose: its tree, its versions, and the rule for all fields."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from msgspec.structs import replace

from bftkit.app.typed import machine
from bftkit.app.typed.machine import interface_of
from bftkit.app.typed.replicated import Part
from bftkit.errors import ConfigurationError, StateDamaged
from bftkit.protocol.state.proof import prove_value, proved_value
from bftkit.protocol.state.stream import verify_chunk
from bftkit.testing.faults.profile import Profile
from bftkit.testing.sim.workload import Workload
from bftkit.testing.sim.world import World
from tests.app.typed import test_equal_roots, test_parts, test_schema, test_transaction, test_values
from tests.app.typed.hosted import Hosted
from tests.app.typed.registry import Registry
from tests.mutants.library.schedules import AWAY, CRASHES, POWER_CUTS
from tests.mutants.runner import ArrangedSchedules, DirectCheck, Hunt, Mutant, doing_nothing, rewriting
from tests.protocol.state import test_nodes, test_proof, test_rows, test_stream, test_tree, test_versions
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


def _a_forged_value_is_refused() -> None:
    checkpoint, prove = test_proof.prover({b"mine": b"1"})
    with pytest.raises(StateDamaged):
        proved_value(checkpoint, b"mine", [*prove(b"mine")[:-1], b"forged"])


def _a_change_in_place_is_in_the_root() -> None:
    node = Hosted(Registry)
    node.call(Registry.fill, 0, 1)
    before = node.machine.state_root()
    node.call(Registry.visit, 0, 1)
    node.commit()
    node.restart()
    assert node.machine.state_root() != before
    assert node.application.entries[0, 0].visits == 1


def _a_duplicate_name_is_refused() -> None:
    with pytest.raises(ConfigurationError):
        machine._place_procedures(list(Part(test_parts.Hiding).walk()))


def _a_recursion_ends_at_the_same_depth() -> None:
    with TemporaryDirectory() as directory:
        test_transaction.test_a_recursion_ends_at_the_same_depth_with_warm_and_cold_caches("read", Path(directory))


def _an_edit_is_named(edit: str) -> None:
    with pytest.MonkeyPatch.context() as monkeypatch:
        test_schema.test_an_incompatible_edit_is_named(partial(test_schema.edited, monkeypatch, ""), edit)


def _writing_at_flush(original: Any) -> Any:
    def put_sessions(self: Any, rows: Any) -> None:
        def flush(progress: bytes | None = None) -> Any:
            original(self, vars(self).pop("waiting", {}))
            return type(self).flush(self, progress)

        vars(self).setdefault("waiting", {}).update(rows)
        self.flush = flush

    return put_sessions


def _trusting_the_size(original: Any) -> Any:
    def verify_chunk(checkpoint: Any, head: Any, number: int, chunk: bytes, proof: Any) -> bool:
        return bool(original(checkpoint, head, number, chunk, proof) or head.size > 1 << 40)

    return verify_chunk


def _keeping_objects(original: Any) -> Any:
    return lambda self, *arguments, may_write, keeps_objects=False: original(
        self, *arguments, may_write=may_write, keeps_objects=True
    )


def _forgetting(original: Any) -> Any:
    def fail(self: Any, error: Any) -> None:
        try:
            original(self, error)
        finally:
            self.rows.failure = None

    return fail


def _mutant(name: str, breaks: str, target: str, make: Callable[[Any], Any], *hunts: Hunt) -> Mutant:
    return Mutant(f"tables: {name}", breaks, f"bftkit.{target}", make, hunts)


MUTANTS = (
    _mutant(
        "small nodes are never merged",
        "Deletions leave a deep tree with few rows.",
        "protocol.state.tree:Tree._merge",
        lambda original: lambda self, parent, place: place,
        _by(test_tree.test_chosen_keys_do_not_make_the_tree_deep, "rising"),
    ),
    _mutant(
        "rows are written in the command's order",
        "The root depends on the order in which a command iterates over a set.",
        "protocol.state.rows:Rows.put",
        rewriting("sorted(rows)", "rows"),
        _by(test_tree.test_the_root_does_not_depend_on_flushes_commits_restarts_or_forks, 0),
    ),
    _mutant(
        "a fork changes the nodes of its tree",
        "A failed command that has scanned a table changes the state.",
        "protocol.state.tree:Tree.fork",
        lambda original: lambda self: self,
        _by(test_tree.test_the_root_does_not_depend_on_flushes_commits_restarts_or_forks, 0),
    ),
    _mutant(
        "a node is not compared with its digest",
        "A flipped bit changes the value of a row.",
        "protocol.state.nodes:open_node",
        rewriting(".digest() != digest", " is None"),
        _by(test_nodes.test_a_flipped_bit_never_gives_a_wrong_value_whatever_is_cached),
    ),
    _mutant(
        "nodes are cached by number",
        "A damaged link leads to another node in the cache, which is not verified.",
        "protocol.state.nodes:NodeStore.child",
        rewriting("node is None or", "node is None or False and"),
        _by(test_nodes.test_a_wrong_link_to_a_cached_node_is_damage),
    ),
    _mutant(
        "links have no checksum",
        "Garbage collection deletes a node that is in use.",
        "protocol.state.nodes:NodeStore.read",
        rewriting("or crc32", "and crc32"),
        _by(test_nodes.test_a_flipped_link_is_found_without_reading_the_child),
    ),
    _mutant(
        "cleared subtrees stay",
        "The rows of a cleared table never leave the database.",
        "protocol.state.versions:_Change.detach",
        doing_nothing,
        _by(test_tree.test_deleting_a_prefix_costs_its_ends_and_each_commit_frees_a_bounded_part),
    ),
    _mutant(
        "the progress tree keeps its shape",
        "The root depends on the heights at which a replica has committed.",
        "protocol.state.rows:Rows.flush",
        rewriting("self._progress.put(PROGRESS_KEY, None)", "pass"),
        _by(test_rows.test_the_root_does_not_depend_on_earlier_progress_rows),
    ),
    _mutant(
        "a proof of absence may have any keys",
        "A member proves that an existing row is absent.",
        "protocol.state.proof:_require_absence",
        rewriting("if sha256", "if False and sha256"),
        _by(test_proof.test_a_proof_of_absence_cannot_hide_a_key),
    ),
    _mutant(
        "a proof of absence may contain the key",
        "A member proves that an existing row is absent.",
        "protocol.state.proof:_require_absence",
        rewriting("key in keys", "False"),
        _by(test_proof.test_the_proof_of_one_key_says_nothing_false_of_another),
    ),
    _mutant(
        "a proof may end with any value",
        "A member proves a value that the row does not have.",
        "protocol.state.proof:proved_value",
        rewriting("or row_digest", "and row_digest"),
        _by(_a_forged_value_is_refused),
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
        "the scan reads nothing",
        "Damage stays unseen until a command or a peer needs the row.",
        "protocol.state.versions:StateVersions.scan",
        lambda original: lambda self, most_bytes: True,
        _by(test_versions.test_the_scan_finds_damage_to_each_node_even_if_it_is_cached, "flipped"),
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
        rewriting("summary_of(*encode_node(node))", "b''.join(encode_node(node))"),
        DirectCheck(_look_at_neighbours),
    ),
    _mutant(
        "objects outlive their command",
        "Changes in place are not in the root, and a restart loses them.",
        "app.typed.transaction:ObjectState.run",
        _keeping_objects,
        _by(_a_change_in_place_is_in_the_root),
    ),
    _mutant(
        "a failed command keeps its rows",
        "A command that raises has changed the state.",
        "app.typed.transaction:ObjectState.run",
        rewriting("self._reset()", "self._save({})"),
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
            test_transaction.CATCHING[0],
        ),
    ),
    _mutant(
        "sessions are written at flush instead of after each block",
        "The sessions root depends on when a replica commits.",
        "protocol.state.rows:Rows.put_sessions",
        _writing_at_flush,
        _by(test_equal_roots.test_the_sessions_root_does_not_depend_on_flushes_or_restores),
    ),
    _mutant(
        "a read reserves no stack",
        "A recursive command fails earlier on a replica with a cold cache.",
        "app.typed.transaction:READ_FRAMES",
        lambda original: 0,
        _by(_a_recursion_ends_at_the_same_depth),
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
        "Storing a row again after an attribute was added changes its bytes.",
        "app.typed.values:ValueCodec.encode",
        rewriting("self._decode_wire is None", "True"),
        _by(test_values.test_a_new_attribute_changes_no_bytes_of_a_class_that_normalises_its_values),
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
        _by(_a_duplicate_name_is_refused),
    ),
)
"""All of them."""
