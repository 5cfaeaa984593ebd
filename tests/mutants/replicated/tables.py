"""The state of typed applications, broken on purpose: its tree, and the rule for all fields."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgspec
import pytest

from bftkit.apps.replicated.model import machine
from bftkit.apps.replicated.model.replicated import Part
from bftkit.errors import ConfigurationError, StateDamaged
from tests.apps.replicated.model import test_first_state, test_parts, test_schema, test_transaction, test_values
from tests.apps.replicated.model.hosted import Hosted
from tests.apps.replicated.model.registry import Registry
from tests.apps.replicated.state import test_nodes, test_store, test_tree
from tests.mutants.runner import DirectCheck, Hunt, Mutant, doing_nothing, fails, rewriting


def _by(test: Callable[..., None], *arguments: Any) -> DirectCheck:
    """Return a hunt by a unit test, for a rule that all replicas break alike, or that only an attacker meets."""

    def look() -> str | None:
        try:
            test(*arguments)
        except AssertionError, StateDamaged, msgspec.DecodeError, pytest.fail.Exception:
            return f"{test.__name__} fails"
        return None

    look.__doc__ = test.__name__.removeprefix("test_").replace("_", " ").strip().capitalize()
    return DirectCheck(look)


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
    return Mutant(f"tables: {name}", breaks, f"bftkit.apps.replicated.{target}", make, hunts)


MUTANTS = (
    _mutant(
        "small nodes are never merged",
        "Deletions leave a deep tree with few rows.",
        "state.tree:Tree._merge",
        lambda original: lambda self, parent, place: place,
        _by(test_tree.test_chosen_keys_do_not_make_the_tree_deep, "rising"),
    ),
    _mutant(
        "rows are written in the command's order",
        "The root depends on the order in which a command iterates over a set.",
        "state.rows:Rows.put",
        rewriting("sorted(rows)", "rows"),
        _by(test_tree.test_the_root_does_not_depend_on_flushes_commits_restarts_or_forks, 0),
    ),
    _mutant(
        "a fork changes the nodes of its tree",
        "A failed command that has scanned a table changes the state.",
        "state.tree:Tree.fork",
        lambda original: lambda self: self,
        _by(test_tree.test_the_root_does_not_depend_on_flushes_commits_restarts_or_forks, 0),
    ),
    _mutant(
        "a node is not compared with its digest",
        "A flipped bit changes the value of a row.",
        "state.nodes:open_node",
        rewriting(".digest() != digest", " is None"),
        _by(test_nodes.test_a_flipped_bit_never_gives_a_wrong_value_whatever_is_cached),
    ),
    _mutant(
        "nodes are cached by number",
        "A damaged link leads to another node in the cache, which is not verified.",
        "state.nodes:NodeStore.child",
        rewriting("node is None or", "node is None or False and"),
        _by(test_nodes.test_a_wrong_link_to_a_cached_node_is_damage),
    ),
    _mutant(
        "links have no checksum",
        "Garbage collection deletes a node that is in use.",
        "state.nodes:NodeStore.read",
        rewriting("or crc32", "and crc32"),
        _by(test_nodes.test_a_flipped_link_is_found_without_reading_the_child),
    ),
    _mutant(
        "cleared subtrees stay",
        "The rows of a cleared table never leave the database.",
        "state.store:StateStore.commit",
        rewriting("nodes.detached, catalogue", "[], catalogue"),
        _by(test_tree.test_deleting_a_prefix_costs_its_ends_and_each_commit_frees_a_bounded_part),
    ),
    _mutant(
        "the catalogue has no checksum",
        "A node starts from a damaged catalogue.",
        "state.store:unsealed",
        rewriting("!= blob[:DIGEST_BYTES]", "is None or not blob"),
        _by(test_store.test_a_damaged_or_missing_catalogue_is_found),
    ),
    _mutant(
        "the genesis runs at each start",
        "A state in a database has had its genesis.",
        "node.state:State.open",
        rewriting("stored_label(database := self._opened(storage))", "not (database := self._opened(storage))"),
        *fails(test_first_state.test_it_runs_once_on_each_node_without_a_block_and_not_after_a_restart),
    ),
    _mutant(
        "objects outlive their command",
        "Changes in place are not in the root, and a restart loses them.",
        "model.transaction:ObjectState.run",
        _keeping_objects,
        _by(_a_change_in_place_is_in_the_root),
    ),
    _mutant(
        "a failed command keeps its rows",
        "A command that raises has changed the state.",
        "model.transaction:ObjectState.run",
        rewriting("self._reset()", "self._save({})"),
        _by(test_transaction.test_a_command_that_fails_has_changed_nothing, test_transaction.OnNode, "Rejected"),
    ),
    _mutant(
        "a query may assign",
        "A query sees changes that no command has made.",
        "model.transaction:ObjectState._require_writable",
        doing_nothing,
        _by(test_transaction.test_a_query_cannot_change_the_state, test_transaction.OnNode),
    ),
    _mutant(
        "a command may catch an error of the database",
        "A replica with a damaged database answers with another result than the others.",
        "model.transaction:ObjectState.fail",
        _forgetting,
        _by(
            test_transaction.test_user_code_cannot_turn_an_error_of_the_database_into_a_result,
            test_transaction.CATCHING[0],
        ),
    ),
    _mutant(
        "a read reserves no stack",
        "A recursive command fails earlier on a replica with a cold cache.",
        "model.transaction:READ_FRAMES",
        lambda original: 0,
        _by(_a_recursion_ends_at_the_same_depth),
    ),
    _mutant(
        "a set is stored as a list",
        "Each replica stores its elements in another order.",
        "model.values:_require_same_types",
        doing_nothing,
        _by(test_values.test_a_misfit_is_refused_with_one_kind_of_error, "set for list"),
    ),
    _mutant(
        "a default that can be changed is left out",
        "All rows share that one object until the next restart.",
        "model.shapes:_is_mutable",
        lambda original: lambda value: False,
        _by(test_values.test_decoded_values_share_no_default_that_can_be_changed),
    ),
    _mutant(
        "defaults are stored",
        "Storing a row again after an attribute was added changes its bytes.",
        "model.values:ValueCodec.encode",
        rewriting("self._decode_wire is None", "True"),
        _by(test_values.test_a_new_attribute_changes_no_bytes_of_a_class_that_normalises_its_values),
    ),
    _mutant(
        "any type continues any other",
        "A program starts on rows that it reads differently.",
        "model.schema:_shape_differences",
        lambda original: lambda place, old, new: (),
        _by(_an_edit_is_named, "renamed attribute"),
    ),
    _mutant(
        "two procedures may have one name",
        "A call of a part's command runs another method.",
        "model.machine:_place_procedures",
        rewriting("if first is not part or any", "if False and any"),
        _by(_a_duplicate_name_is_refused),
    ),
)
"""All of them."""
