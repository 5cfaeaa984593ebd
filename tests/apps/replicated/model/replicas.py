"""Replicas that execute the same random blocks, while each of them commits, restarts and is restored at other times."""

from collections import Counter
from collections.abc import Callable, Mapping
from random import Random
from typing import Any

from bftkit import Replicated
from bftkit.apps.replicated import BlockHeader, Limits
from bftkit.apps.replicated.execution.first_state import run_genesis
from bftkit.apps.replicated.execution.results import CommandFailure, Result
from tests.apps.replicated.model.hosted import CALLER, Hosted
from tests.apps.replicated.state.states import CountingDatabase

BLOCKS = 25


def run_replicas(
    owner: type[Replicated],
    seed: int = 0,
    *,
    commands: Callable[[Random], bytes] | None = None,
    genesis_arguments: Mapping[str, Any] | None = None,
    version: int | None = None,
) -> Counter[str]:
    """Assert that three replicas agree after every block, and count the results by exception, with "" for success.

    The replicas start with `version`, and upgrade at random heights. The first one never commits or restarts.
    """
    random, seen, time_ms = Random(seed), Counter[str](), 0
    steady, *restless = replicas = [Hosted(owner) for _ in range(3)]
    newest = steady.machine.application_version
    version = version or newest
    for each in replicas:
        run_genesis(each.machine, genesis_arguments or {}, version, Limits())
    for each in restless:
        each.install_snapshot(CountingDatabase())
    roots, make = {steady.machine.state_root()}, commands or steady.machine.make_command
    for height in range(1, BLOCKS + 1):
        time_ms += random.choice((0, 10, 400))
        header, calls = BlockHeader(height, time_ms), [(CALLER, make(random)) for _ in range(random.randrange(6))]
        upgrades, outcomes = version < newest and random.random() < 0.2, []
        for each in replicas:
            if each is not steady:
                _disturb(each, random)
            results: list[Result] = []
            each.runner.run(header, version, Limits(), calls, results)
            effects = results, list(each.runner.hook_failures), list(each.runner.emitted.events)
            if upgrades:
                each.upgrade(header)
            outcomes.append((effects, each.runner.next_due_ms(), each.machine.state_root()))
        assert outcomes == outcomes[:1] * len(replicas), (seed, height)
        version += upgrades
        roots.add(steady.machine.state_root())
        seen.update(each.exception if isinstance(each, CommandFailure) else "" for each in results)
    assert len(roots) > 1, "no command has changed the state"
    return seen


def _disturb(replica: Hosted, random: Random) -> None:
    match random.choice(("nothing", "commit", "restart", "restore", "query")):
        case "commit":
            replica.commit()
        case "restart":
            replica.commit()
            replica.restart()
        case "restore":
            replica.install_snapshot(CountingDatabase())
        case "query":
            replica.runner.query(replica.machine.make_query(random), 0)
