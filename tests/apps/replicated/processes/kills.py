"""Kill the nodes of a class while clients call it over HTTP, and check what the clients have seen.

    python -m tests.apps.replicated.processes.kills ROUNDS

Four validators and a full node belong to two accounts. Each round sends SIGKILL to one node, to several or to all, and
some rounds first freeze a node. Meanwhile, the accounts swap through the engines, exchange a validator for the full
node, and upgrade the class. With --stale, the readers skip the barrier, so the check must fail.

With --network, each round begins with a fault of the links between the nodes. The clients still reach all nodes.
With --rolling, the run ends with an orderly restart of one node after another.
"""

import argparse
import random
import sys
import time
from collections import Counter, defaultdict
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from itertools import count, pairwise, permutations
from pathlib import Path

import anyio

from bftkit import Client, SigningKey
from bftkit.apps.replicated import Call, Change, Governance, encode_call
from bftkit.errors import CallExpired, NotReady, OutcomeUnknown
from bftkit.testing.linearizability import Operation
from tests.apps.replicated.processes.journal import PAGE, Journal, Upgraded, Written
from tests.apps.replicated.processes.links import Links
from tests.apps.replicated.processes.nodes import ACCOUNTS, CLERK, KEYS, PATIENCE_S, Layout, Nodes, started

REGISTERS = 3
CHANGES = "hotstuff", "validators", "raft", "version", "pbft"
ROUNDS_PER_CHANGE = 4
LINK_FAULTS = "isolated nodes", "splits", "deaf nodes", "torn connections", "slow networks"


@dataclass
class History:
    """What the clients have seen."""

    operations: list[Operation] = field(default_factory=list)
    """On registers. The input is the text that a swap writes, or None for a read. Both return the previous text."""
    places: dict[str, int] = field(default_factory=dict)
    """The place in the journal of each acknowledged write."""
    refused: set[str] = field(default_factory=set)
    """The writes that have ended with `NotReady`, which promises that they never run."""
    events: list[list[Written]] = field(default_factory=list)
    """By reader."""
    lengths: list[int] = field(default_factory=list)
    """The answers to a watch of the journal's length."""
    journals: list[list[str]] = field(default_factory=list)
    """At the end, by node."""
    counts: Counter[str] = field(default_factory=Counter)

    def check(self) -> None:
        journal = max(self.journals, key=len)
        assert all(each == journal[: len(each)] for each in self.journals), "the nodes have different journals"
        assert len(set(journal)) == len(journal), "a call has run twice"
        assert not self.refused.intersection(journal), "a refused call has run"
        shortest = min(self.journals, key=len)
        for text, place in self.places.items():
            assert shortest[place : place + 1] == [text], f"the acknowledged call {text} is lost"
        for events in self.events:
            expected = [Written(*each) for each in enumerate(journal[: max(len(events), len(shortest))])]
            assert events == expected, "a reader has not got each event once"
        assert all(before < after for before, after in pairwise(self.lengths)), "a watch has gone back in time"
        self.check_order({text: place for place, text in enumerate(journal)})

    def check_order(self, places: dict[str, int]) -> None:
        """Check that the journal, with each read after the write that it has seen, is a linearization of the calls.

        Each text is written once, so no other order is possible. A search would take hours for a long run.
        """
        ran = [each for each in self.operations if each.returned is not None or each.input in places]
        ran.sort(key=lambda each: (places.get(each.input or each.output, -1), each.input is None, each.called))
        texts, latest_calls = defaultdict(str), defaultdict(int)
        for each in ran:
            if each.returned is not None:
                assert each.output == texts[each.key], f"not linearizable: {each} should return {texts[each.key]!r}"
                assert each.returned >= latest_calls[each.key], f"not linearizable: {each} has returned too early"
            texts[each.key] = each.input or texts[each.key]
            latest_calls[each.key] = max(latest_calls[each.key], each.called)

    def summary(self) -> str:
        reads = sum(each.input is None for each in self.operations)
        figures = {"acknowledged writes": len(self.places), "reads": reads, "refused writes": len(self.refused)}
        figures["events for each reader"] = min(map(len, self.events))
        return "".join(f"{value:>8,} {name}\n" for name, value in (figures | dict(sorted(self.counts.items()))).items())


class Run:
    """The clients, the governance and the faults of one run."""

    def __init__(self, nodes: Nodes, seed: int, *, stale: bool, rolling: bool) -> None:
        self.nodes, self.history, self.stale = nodes, History(), stale
        self.faults, self.rng = random.Random(seed), random.Random(seed)
        self.rounds, self.is_ending = 0, False
        self.links, self.rolling = Links(nodes), rolling

    # --- Clients ---

    async def write(self, number: int, client: Client, method) -> None:
        """Swap and read, with timeouts that are often too short."""
        async with client:
            for serial in count():
                if self.is_ending:
                    return
                key, text, called = self.rng.randrange(REGISTERS), f"{number}/{serial}", time.monotonic_ns()
                try:
                    result = await client.within(self.rng.choice([0.05, 1, 5])).call(method, key, text)
                except NotReady:
                    self.history.refused.add(text)
                except OutcomeUnknown as error:
                    gives_up = self.rng.random() < 0.02
                    result = None if gives_up else await self.resubmit(client, method, error.call)
                    self.history.counts["resubmitted after OutcomeUnknown"] += not gives_up
                    self.note_write(number, key, text, called, result)
                else:
                    self.note_write(number, key, text, called, result)
                await self.read_once(number, client)

    async def write_twice(self, number: int, first: Client, second: Client) -> None:
        """Send each call through two nodes at once, and then once more."""

        async def send(client: Client, call: Call, results: list) -> None:
            results.append(await self.resubmit(client, Journal.swap, call))

        async with first, second:
            for serial in count(1):
                if self.is_ending:
                    return
                key, text, called = self.rng.randrange(REGISTERS), f"{number}/{serial}", time.monotonic_ns()
                expires_ms, results = int(1_000 * (time.time() + PATIENCE_S)), []
                call = Call("", "twice", serial, expires_ms, encode_call(Journal.swap, key, text))
                async with anyio.create_task_group() as tasks:
                    for client in (first, second):
                        tasks.start_soon(send, client, call, results)
                self.note_write(number, key, text, called, results[0])
                await send(second, call, results)
                assert len(set(results)) == 1, f"one call has the results {results}"
                self.history.counts["sent three times"] += 1

    async def resubmit(self, client: Client, method, call: Call):
        while True:
            try:
                return await client.within(3).resubmit(method, call)
            except CallExpired:
                return None
            except OutcomeUnknown:
                await anyio.sleep(0.05)

    def note_write(self, number: int, key: int, text: str, called: int, result: tuple[int, str] | None) -> None:
        if result is None:
            self.history.counts["writes left with an unknown outcome"] += 1
            self.history.operations.append(Operation(number, called, None, text, key=key))
        else:
            self.history.places[text] = result[0]
            self.history.operations.append(Operation(number, called, time.monotonic_ns(), text, result[1], key))

    async def read(self, number: int, client: Client) -> None:
        """Read at one node, also while it recovers."""
        async with client:
            while not self.is_ending:
                await self.read_once(number, client)

    async def read_once(self, number: int, client: Client) -> None:
        key, called = self.rng.randrange(REGISTERS), time.monotonic_ns()
        with suppress(NotReady):
            text = await (client.stale if self.stale else client).within(0.5).call(Journal.read, key)
            self.history.operations.append(Operation(number, called, time.monotonic_ns(), None, text, key))
        await anyio.sleep(self.rng.uniform(0, 0.1))

    async def follow_events(self, client: Client) -> None:
        self.history.events.append(seen := [])
        async with client, aclosing(client.events(Written, after=0)) as blocks:
            async for _, events in blocks:
                seen += events

    async def watch(self, client: Client) -> None:
        async with client, aclosing(client.watch(Journal.length)) as lengths:
            async for length in lengths:
                self.history.lengths.append(length)

    async def read_journal(self, client: Client) -> list[str]:
        journal: list[str] = []
        while len(page := await client.within(PATIENCE_S).call(Journal.page, len(journal))) == PAGE:
            journal += page
        return journal + page

    # --- Governance ---

    async def govern(self, rounds: int) -> None:
        """Make the changes, spread over the rounds. Each kind is made at least once, and the upgrade only once."""
        kinds = [*CHANGES, *[each for each in CHANGES if each != "version"] * rounds]
        kinds = kinds[: max(len(CHANGES), rounds // ROUNDS_PER_CHANGE)]
        spare = self.nodes.layout.validators
        async with self.nodes.client(0, fails_over=True) as first, self.nodes.client(1, fails_over=True) as second:
            for number, kind in enumerate(kinds):
                while self.rounds < number * rounds // len(kinds) or (kind == "version" and self.nodes.version == 1):
                    await anyio.sleep(0.05)
                change = Change(version=2) if kind == "version" else Change(engine=kind)
                if kind == "validators":
                    leaving = self.rng.choice([index for index in self.nodes.all if index != spare])
                    change, spare = Change(validators={KEYS[leaving].public_key: 0, KEYS[spare].public_key: 1}), leaving
                missing = [await each.within(PATIENCE_S).call(Governance.approve, change) for each in (first, second)]
                assert missing == [1, 0]
                while (status := await first.within(PATIENCE_S).call(Governance.status)).pending:
                    await anyio.sleep(0.1)
                assert status.validators.keys() == {KEYS[each].public_key for each in self.nodes.all if each != spare}
                with anyio.fail_after(PATIENCE_S):
                    while change.engine and (await first.status(timeout=PATIENCE_S))["engine"] != change.engine:
                        await anyio.sleep(0.1)
                self.history.counts[f"swaps to {kind}" if change.engine else f"changes of the {kind}"] += 1
            assert await first.within(PATIENCE_S).call(Upgraded.migrated) == 1

    # --- Faults ---

    async def progress(self) -> None:
        goal = len(self.history.places) + 10
        await self.nodes.until(lambda: len(self.history.places) >= goal, "progress")

    async def disturb_links(self, kind: str) -> None:
        """Inject one fault. The chain must continue during it, unless it is split, and after it."""
        nodes, links, rng = self.nodes, self.links, self.faults
        pairs, side = list(permutations(nodes.all, 2)), rng.sample(nodes.all, 2 if kind == "splits" else 1)
        if kind == "torn connections":
            links.torn = set(pairs)
        elif kind == "slow networks":
            links.delay_s = 0.1
        else:
            held, cut = links.held, [(one, other) for one, other in pairs if (one in side) != (other in side)]
            links.cut = [link for link in cut if kind != "deaf nodes" or link[1] in side]
            await nodes.until(lambda: links.held > held, "traffic on a cut link")
        if kind != "splits":
            await self.progress()
        await anyio.sleep(rng.uniform(1, 6))
        links.cut, links.torn, links.delay_s = (), set(), 0.0
        await nodes.wait_until_current()
        self.history.counts[kind] += 1

    async def restart_in_turn(self) -> None:
        """Restart all nodes as for an upgrade of bftkit. The others must serve calls while each is down."""
        for index in (*self.nodes.sentries, *self.nodes.all):
            await self.nodes.wait_until_current()
            await self.nodes.stop(index)
            await self.progress()
            self.nodes.start(index)
            self.history.counts["orderly restarts"] += 1

    async def disturb(self, rounds: int) -> None:
        nodes, rng, counts = self.nodes, self.faults, self.history.counts
        for self.rounds in range(rounds):
            await self.progress()
            if nodes.layout.is_proxied:
                await nodes.wait_until_current()
                await self.disturb_links(LINK_FAULTS[self.rounds % len(LINK_FAULTS)])
            if self.rounds % 4 == 0:
                with nodes.frozen(rng.choice(nodes.all)):
                    await self.progress()
                    await anyio.sleep(rng.uniform(0, 2))
                counts["freezes"] += 1
            await anyio.sleep(rng.uniform(0, 1))
            size = rng.choice([1, 1, 1, 2, 3, len(nodes.all)]) if self.rounds else 1
            if self.rounds == min(rounds // 2, 3 * ROUNDS_PER_CHANGE):
                size, nodes.version = len(nodes.all), 2
            nodes.require_alive()
            nodes.kill(*(victims := rng.sample(nodes.all, size)))
            counts["rounds that kill " + {1: "one node", len(nodes.all): "all nodes"}.get(size, "several nodes")] += 1
            counts["processes killed"] += size
            await (self.progress() if size == 1 else anyio.sleep(rng.uniform(0, 1)))
            nodes.start(*victims)
            sys.stderr.write(f"{time.strftime('%T')} round {self.rounds + 1}: killed {sorted(victims)}\n")
        self.rounds = rounds

    async def run(self, rounds: int) -> History:
        nodes, history, urls = self.nodes, self.history, self.nodes.urls
        async with anyio.create_task_group() as followers:
            if nodes.layout.is_proxied:
                await self.links.start(followers)
            await nodes.wait_until_current()
            for index in nodes.all:
                followers.start_soon(self.follow_events, nodes.client(index, fails_over=True))
            followers.start_soon(self.watch, nodes.client(4, fails_over=True))
            async with anyio.create_task_group() as clients:
                for index in nodes.all:
                    clients.start_soon(self.write, index, nodes.client(index, fails_over=True), Journal.swap)
                    clients.start_soon(self.read, 10 + index, nodes.client(index))
                clerk = Client(urls[1::2], nodes.tokens[1], key=CLERK, account=ACCOUNTS[0])  # at the other account
                clients.start_soon(self.write, 5, clerk, Journal.swap)
                guest = Client(urls[::-2], nodes.tokens[0], key=SigningKey(b"guest".ljust(32)))
                clients.start_soon(self.write, 6, guest, Journal.swap_as_guest)
                clients.start_soon(self.write_twice, 7, nodes.client(0, fails_over=True), nodes.client(2))
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(self.govern, rounds)
                    await self.disturb(rounds)
                    tasks.cancel_scope.deadline = anyio.current_time() + len(CHANGES) * PATIENCE_S
                assert not tasks.cancel_scope.cancelled_caught, "a change has not taken effect"
                if self.rolling:
                    await self.restart_in_turn()
                await self.progress()
                self.is_ending = True
            for index in nodes.all:
                async with nodes.client(index) as client:
                    history.journals.append(await self.read_journal(client))
                    history.counts["blocks"] = (await client.status())["height"]
            length = min(map(len, history.journals))
            await nodes.until(lambda: all(len(each) >= length for each in history.events), "last event")
            followers.cancel_scope.cancel()
        return history


def kills(
    rounds: int,
    *,
    seed: int = 1,
    stale: bool = False,
    network: bool = False,
    rolling: bool = False,
    home: Path | None = None,
) -> History:
    """Run the nodes and the clients, and return the unchecked history."""
    with started(Layout(is_proxied=network), home) as nodes:
        return anyio.run(Run(nodes, seed, stale=stale, rolling=rolling).run, rounds)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("rounds", type=int)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--stale", action="store_true")
    parser.add_argument("--network", action="store_true")
    parser.add_argument("--rolling", action="store_true")
    parser.add_argument("--home", type=Path, help="an empty directory in which the data and the logs stay")
    result = kills(**vars(parser.parse_args()))
    sys.stdout.write(result.summary())
    result.check()
    sys.stdout.write("The history is linearizable, and no call or event is lost or repeated.\n")
