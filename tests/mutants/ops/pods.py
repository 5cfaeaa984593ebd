"""The rules by which a pod keeps a key from starting without its votes, broken on purpose."""

from tests.mutants.runner import Mutant, fails, rewriting
from tests.ops import test_deploy as tests

MUTANTS = [
    Mutant(
        "pod: a node starts on an empty volume",
        "A node without data waits for its operator.",
        "bftkit.ops.deploy.pod:obstacle",
        rewriting("and not permission.exists()", "and False"),
        fails(tests.test_a_node_without_data_starts_only_once_for_each_permission),
    ),
    Mutant(
        "pod: the permission for a first start lasts",
        "A permission is used up by one start.",
        "bftkit.ops.deploy.pod:obstacle",
        rewriting("permission.unlink(missing_ok=True)", "pass"),
        fails(tests.test_a_node_without_data_starts_only_once_for_each_permission),
    ),
    Mutant(
        "pod: the data of an unfinished restore counts",
        "A node waits for a restore, which removes its data if it fails.",
        "bftkit.ops.deploy.pod:obstacle",
        rewriting("if home.is_running():", "if False:"),
        fails(tests.test_a_node_waits_for_a_restore_and_while_it_is_paused),
    ),
]
