"""Each operation on a home can be repeated after a kill at any step, and then leaves what it would have left anyway."""

import re
import shutil
from contextlib import ExitStack, chdir
from pathlib import Path

import pytest

from bftkit.ops import Home, rotation
from tests.ops.commands import bftkit
from tests.ops.in_process import node_in
from tests.ops.interruptions import Tree, read_tree, states_during, write_tree
from tests.ops.networks import CLASS, FACTORY
from tests.ops.test_rotation import run_node
from tests.ports import choose_ports

OWN = "=".join(FACTORY)
INIT = "init a --address=127.0.0.1:4000"
FOUND = "genesis new a a/public.toml"
FAST_STATES = 3
"""The number of states, spread over an operation, that are tried outside the mark `slow`."""

# Each operation is a line of commands, of which only the last is interrupted. The directories `own` and `class` hold a
# stopped node with blocks and its backup. `run` starts a node until the end, `lose` deletes its data, and `empower`
# lets its chain give its next key the power.
OPERATIONS = {
    "init": f"{INIT} {OWN}",
    "init a class": f"{INIT} {' '.join(CLASS)}",
    "testnet new": f"testnet new net --validators=2 {' '.join(CLASS)}",
    "genesis new": f"{INIT} {OWN}; init b {OWN}; genesis new a a/public.toml b/public.toml",
    "genesis new --replace": f"{INIT} {OWN}; {FOUND}; {FOUND} --chain-id=b --replace",
    "genesis join": f"{INIT} {OWN}; genesis join a own/n0/genesis.toml --seed=127.0.0.1:1 --peer=own/n0/public.toml",
    "genesis restart": "genesis restart own/n0",
    "genesis restart --undo": "genesis restart own/n0; genesis restart own/n0 --undo",
    "keys new": "keys new new.key",
    "keys rotate": "keys rotate own/n0",
    "keys rotate changes over": "empower own/n0; keys rotate own/n0",
    "config set": "config set own/n0 leader_timeout_ms=3000",
    "config allow": f"{INIT} {OWN}; config allow own/n0 a/public.toml",
    "config deploy": "config deploy deploy",
    "engine swap": "engine swap hotstuff own/n0",
    "accept-risk": "lose own/n0; node accept-risk own/n0",
    "signer init": "signer init signer --address=127.0.0.1:4000",
    "signer init --from": "signer init signer --address=127.0.0.1:4000 --from=own/n0",
    "token new": "token new eve --home=class/n0",
    "token new --output": "token new eve --home=class/n0 --output=eve.token",
    "token revoke": "token revoke admin --home=class/n0",
    "backup save": "run own/n0; backup save own/n0 backups/new",
    "backup restore": "lose own/n0; backup restore own/n0 own/backup",
    "backup restore a class": "lose class/n0; backup restore class/n0 class/backup",
    "state export": "state export class/n0 rows.jsonl",
    "prove": "prove proof --home=own/n0",
}

_DONE = "exists|is not empty|no token has this name"
_RANDOM = re.compile(r"[0-9a-f]{8,}|(?<=restored-at-)\d+")
_KEPT_WHILE_OPEN = re.compile(r"-(wal|shm)$")


@pytest.fixture(scope="module")
def stopped_nodes(tmp_path_factory) -> tuple[Path, Tree]:
    root = tmp_path_factory.mktemp("interrupted")
    for name, options in (("own", [OWN]), ("class", [*CLASS, "--empty-block-interval-ms=100"])):
        bftkit("testnet", "new", root / name, *options, "--validators=1", f"--base-port={choose_ports(4).start}")
        with node_in(home := Home(root / name / "n0")) as wait_for_height:
            wait_for_height(2)
            bftkit("backup", "save", home.path, root / name / "backup")
    return root, read_tree(root)


def outcome(tree: Tree, before: Tree) -> list[tuple[str, int, bytes | None]]:
    """List the files with their modes, and the content of the settings that existed before. New keys are random.

    A kill just after the work leaves an empty lock file, which stays until a command has something to write.
    """
    return sorted(
        (_RANDOM.sub("X", name), mode, content if name in before and name.endswith(".toml") else None)
        for name, (mode, content) in tree.items()
        if not _KEPT_WHILE_OPEN.search(name) and not (name.endswith(".lock") and content == b"")
    )


@pytest.mark.parametrize("is_thorough", [False, pytest.param(True, marks=pytest.mark.slow)], ids=["some", "all"])
@pytest.mark.parametrize("operation", OPERATIONS)
def test_an_operation_can_be_repeated_after_a_kill(stopped_nodes, operation, is_thorough):
    root, prepared = stopped_nodes
    write_tree(root, prepared)
    *preparations, command = (line.split() for line in OPERATIONS[operation].split("; "))
    with chdir(root), ExitStack() as running:
        watched = root
        for words in preparations:
            if words[0] == "lose":
                shutil.rmtree(Home(words[1]).data_dir)
                Path(words[1], "height").unlink(missing_ok=True)
            elif words[0] == "empower":
                run_node(home := Home(words[1]), {rotation.prepare(home).public_key: 1})
            elif words[0] == "run":
                running.enter_context(node_in(Home(words[1])))
                (watched := root / "backups").mkdir()
            else:
                bftkit(*words)
        before = read_tree(watched)
        states = states_during(lambda: bftkit(*command), watched)
        expected = outcome(read_tree(watched), before)
        assert states
        step = 1 if is_thorough else -(-len(states) // FAST_STATES)
        for number, state in list(enumerate(states))[::-step]:
            write_tree(watched, state)
            # A command may refuse to do its work twice, but only if that work is complete.
            answer = bftkit(*command, code=None)
            assert outcome(read_tree(watched), before) == expected, f"state {number}: {answer}"
            if "error" in answer:
                assert re.search(_DONE, answer["error"]), f"state {number}: {answer}"
