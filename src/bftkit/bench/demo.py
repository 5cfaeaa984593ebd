"""Run the demo, in which a chain under load survives a killed leader, a lying validator and a hot swap.

Each step waits until the previous step is complete, so at most one validator is faulty at any time. The demo is a light
client of every validator: what it says about the chain comes from blocks whose certificates it has verified.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import closing
from datetime import timedelta
from itertools import pairwise
from typing import Literal

import msgspec

from bftkit.bench.application import Call, calls_in
from bftkit.bench.environment import syncs_to_disk
from bftkit.bench.load.generator import Load
from bftkit.bench.load.window import Batching
from bftkit.bench.plan import check_engine
from bftkit.bench.real.client import Client
from bftkit.bench.real.messages import Final, Status
from bftkit.bench.real.testnet import CONFIG_FILE, Testnet, temporary_testnet
from bftkit.bench.results import CheckedResult
from bftkit.chain import Block, Evidence, Genesis, TrustedHeader, verify_headers
from bftkit.chain.protocol.state import proves_equivocation
from bftkit.errors import ConfigurationError, InvalidHeader, NotReady
from bftkit.signatures import verify

VALIDATORS = 4
RATE = 500
"""Transactions per second."""
TRANSACTION_BYTES = 128
MOST_IN_FLIGHT = 1_000
STEP_TRANSACTIONS = 1_500
"""The replies that complete a step. They are more than can be in flight, so new transactions have become final."""
BLOCK_INTERVAL_MS = 50
TIMEOUT_S = 300.0
"""How long the demo waits for any one condition before it gives up."""
TRUST_PERIOD = timedelta(days=1)
SHOW_S = 0.2

Log = Callable[[float, str], None]
"""A callback that receives the elapsed seconds and one or more lines of narration."""
Show = Callable[[Mapping[int, Status], list[bytes], int], None]
"""A callback that receives the statuses of the running validators, all public keys, and the answered transactions."""


class DemoStep(msgspec.Struct, frozen=True):
    """A completed step of the demo."""

    name: Literal["kill", "restart", "lie", "swap"]
    target: str
    """The validator, or the new engine."""
    pause_ms: int
    """The longest time without a reply during the step."""


class DemoResult(CheckedResult, frozen=True, kw_only=True):
    """The result of `bftkit demo`. Its counts are transactions, and `equal_state` covers the correct validators."""

    verdict: Literal["ok", "incomplete", "violated"]
    problems: list[str]
    """The failed checks, and the reason why the demo has stopped early."""
    steps: list[DemoStep]
    committed: int
    height: int
    """The last block that the demo has verified."""
    agreeing: int
    correct: int
    """The number of validators that have not lied."""
    fsync: bool
    seconds: float


class Audit:
    """Verifies the blocks that the validators report, and compares them with each other."""

    def __init__(self, genesis: Genesis) -> None:
        self._genesis = genesis
        self.trusted: dict[int, TrustedHeader] = {}
        """The last verified header of each validator that has reported one."""
        self.blocks: list[Block] = []
        self.calls: Counter[Call] = Counter()
        """How often the blocks contain each transaction."""
        self.convictions: dict[bytes, tuple[Evidence, int]] = {}
        """The first valid evidence against each key, with the height of its block."""
        self.violations: dict[int, str] = {}
        """Why the demo no longer follows a validator."""

    def height_of(self, member: int) -> int:
        """Return the height up to which a validator's blocks are verified."""
        return self.trusted[member].header.height if member in self.trusted else 0

    def on_final(self, member: int, final: Final) -> None:
        """Verify the next block of a validator."""
        if member in self.violations:
            return
        block, known = final.block, self.trusted.get(member)
        try:
            trusted = verify_headers(
                known or self._genesis,
                [(block.header, final.certificate)],
                trust_period=TRUST_PERIOD if known else None,
            )
        except InvalidHeader as error:
            self.violations[member] = f"n{member}: {error}"
            return
        if block.height != self.height_of(member) + 1 or not block.matches_header():
            self.violations[member] = f"n{member}: block {block.height} is out of order, or does not match its header"
        elif block.height <= len(self.blocks) and block.hash != self.blocks[block.height - 1].hash:
            self.violations[member] = f"n{member}: block {block.height} differs from that of another validator"
        elif not all(proves_equivocation(each, self._genesis.hash, verify) for each in block.evidence):
            self.violations[member] = f"n{member}: block {block.height} has invalid evidence"
        else:
            self.trusted[member] = trusted
            if block.height > len(self.blocks):
                self.blocks.append(block)
                self.calls.update(calls_in(block, TRANSACTION_BYTES))
                for evidence in block.evidence:
                    self.convictions.setdefault(evidence.validator, (evidence, block.height))

    def lost_and_repeated(self, streams: list[int]) -> tuple[int, int]:
        """Count the answered transactions that no block has, and the surplus copies, given each stream's answers."""
        answered = ((stream, sequence) for stream, count in enumerate(streams) for sequence in range(count))
        return sum(call not in self.calls for call in answered), self.calls.total() - len(self.calls)


class Demo:
    """Performs and narrates the steps."""

    def __init__(self, testnet: Testnet, client: Client, engine: str, log: Log) -> None:
        self._testnet, self._client, self._engine, self._log = testnet, client, engine, log
        self._began = client.now()
        genesis = Genesis("demo", dict.fromkeys(testnet.keys, 1), engine=engine, block_interval_ms=BLOCK_INTERVAL_MS)
        testnet.write(genesis, {"workers": 0}, {"call_bytes": TRANSACTION_BYTES, "removes_offenders": True})
        self._load, self._audit = Load(client, Batching(1, MOST_IN_FLIGHT), RATE, client.submit), Audit(genesis)
        self._correct = list(range(VALIDATORS))
        self._steps: list[DemoStep] = []

    def run(self, successor: str, show: Show) -> DemoResult:
        """Perform all steps, or as many as possible, and return the verdict."""
        try:
            self._start(show)
            victim = self._kill_the_leader()
            self._restart(victim)
            self._lie(next(each for each in reversed(self._correct) if each not in (victim, self._leader())))
            self._swap(successor)
            self._finish()
        except NotReady as error:
            return self._result(str(error))
        return self._result()

    def _start(self, show: Show) -> None:
        client = self._client

        def refresh() -> None:
            show(client.statuses, self._testnet.keys, self._load.answered)
            client.after(SHOW_S, refresh)

        for orders in client.orders:
            orders.first_block = 1
        client.connect(self._load, self._audit.on_final)
        refresh()
        self._await("the validators to connect to each other", client.is_complete)
        self._say(f"+ {VALIDATORS} validators connected over TLS · {RATE} transactions a second")
        self._load.start()
        self._go_on(client.now())

    def _kill_the_leader(self) -> int:
        self._await("a leader", lambda: any(map(self._client.leader_votes, self._correct)))
        victim, since = self._leader(), self._client.now()
        self._testnet.kill(victim)
        self._say(f"x killed the leader n{victim} (SIGKILL)")
        pause = self._complete("kill", f"n{victim}", since)
        self._say(f"+ the chain goes on without n{victim}{pause}")
        return victim

    def _restart(self, victim: int) -> None:
        audit, since = self._audit, self._client.now()
        missed, goal = len(audit.blocks) - audit.height_of(victim), len(audit.blocks)
        self._testnet.start(victim)
        self._say(f"> restarting n{victim} from its disk")
        self._await(f"n{victim} to catch up", lambda: audit.height_of(victim) > goal)
        # Only its vote in a later certificate shows that the validator takes part again.
        key = self._testnet.keys[victim]
        self._await(f"n{victim} to vote", lambda: key in audit.blocks[-1].last_certificate.signers)
        pause = self._complete("restart", f"n{victim}", since)
        self._say(f"+ n{victim} is back and has caught up on {missed:,} blocks{pause}")

    def _lie(self, liar: int) -> None:
        audit, key, since = self._audit, self._testnet.keys[liar], self._client.now()
        self._correct.remove(liar)
        self._client.orders[liar].equivocates = True
        self._client.send_orders()
        self._say(f"x n{liar} lies: it votes for two different results at one height")
        self._await(f"evidence against n{liar}", lambda: key in audit.convictions)
        evidence, height = audit.convictions[key]
        first, second = (result_hash.hex()[:8] for result_hash, _ in (evidence.first, evidence.second))
        self._say(
            f"! n{liar} is convicted by evidence in final block {height:,}\n"
            f"  verified: it signed both {first} and {second} at height {evidence.height:,}"
        )
        trusted = audit.trusted.values()
        self._await(f"n{liar} to lose its power", lambda: any(key not in each.validators for each in trusted))
        pause = self._complete("lie", f"n{liar}", since)
        self._say(f"+ the application has taken away n{liar}'s power{pause}")

    def _swap(self, engine: str) -> None:
        blocks, since = self._audit.blocks, self._client.now()
        for file in (self._testnet.home(member) / CONFIG_FILE for member in self._correct):
            file.write_text(f'engine = "{engine}"\n{file.read_text(encoding="utf-8")}', encoding="utf-8")
        self._say(f'> wrote engine = "{engine}" into {CONFIG_FILE} of {", ".join(f"n{n}" for n in self._correct)}')
        self._await(f"the swap to {engine}", lambda: blocks[-1].header.engine.name == engine)
        height = next(block.height for block in blocks if block.header.engine.name == engine)
        pause = self._complete("swap", engine, since)
        self._say(f"+ swapped {self._engine} -> {engine} at block {height:,}{pause}")

    def _finish(self) -> None:
        """End the load with a transaction that follows all answered ones, so that no block with one is outstanding."""
        self._load.end()
        self._await("the last replies", lambda: not self._load.in_flight)
        self._client.submit(last := (MOST_IN_FLIGHT, 0))
        self._await("the last block on all correct validators", lambda: last in self._audit.calls and self._is_level())

    # --- Waiting -----------------------------------------------------------------------------------------------------

    def _await(self, what: str, condition: Callable[[], bool]) -> None:
        """Raise NotReady if the audit finds a violation, a process ends or the time is up before a condition holds."""
        if not self._client.wait(TIMEOUT_S, lambda: bool(self._audit.violations) or condition()):
            raise NotReady(f"gave up after waiting {TIMEOUT_S:g} s for {what}")
        if self._audit.violations:
            raise NotReady(f"stopped while waiting for {what}")

    def _go_on(self, since: float) -> int:
        """Wait for further replies, and return the longest time without one from `since` on, in milliseconds."""
        load, goal = self._load, self._load.answered + STEP_TRANSACTIONS
        self._await("the chain to go on", lambda: load.answered >= goal)
        first = max(0, bisect_left(load.replies_ms, since * 1000) - 1)
        return max((later - earlier for earlier, later in pairwise(load.replies_ms[first:])), default=0)

    def _complete(self, name: Literal["kill", "restart", "lie", "swap"], target: str, since: float) -> str:
        """Record a step once the chain has gone on after it, and return the words for its pause."""
        self._steps.append(step := DemoStep(name, target, self._go_on(since)))
        return f" · pause {step.pause_ms:,} ms"

    def _leader(self) -> int:
        return max(self._correct, key=self._client.leader_votes)

    def _is_level(self) -> bool:
        """Return whether the correct validators have reported the last block, and their state after it."""
        audit, statuses = self._audit, self._client.statuses
        heights = {each for n in self._correct for each in (audit.height_of(n), n in statuses and statuses[n].height)}
        return heights == {len(audit.blocks)}

    # --- The verdict -------------------------------------------------------------------------------------------------

    def _say(self, text: str) -> None:
        self._log(self._client.now() - self._began, text)

    def _result(self, failure: str = "") -> DemoResult:
        audit, statuses, keys = self._audit, self._client.statuses, self._testnet.keys
        lost, repeated = audit.lost_and_repeated(self._load.streams)
        lost *= not failure  # after an early stop, the blocks with the last transactions may still be on their way
        states = Counter((statuses[n].height, statuses[n].app_hash) for n in self._correct if n in statuses)
        is_equal = len(states) == len({height for height, _ in states})
        violations = [
            *audit.violations.values(),
            *(f"evidence against n{n}, which is correct" for n in self._correct if keys[n] in audit.convictions),
            *["the correct validators have different states at one height"] * (not is_equal),
        ]
        return DemoResult(
            verdict="violated" if violations or lost or repeated else "incomplete" if failure else "ok",
            problems=[*violations, *[failure] * bool(failure)],
            steps=self._steps,
            committed=self._load.answered,
            lost=lost,
            duplicated=repeated,
            unknown=len(self._load.in_flight),
            equal_state=is_equal,
            height=len(audit.blocks),
            agreeing=max(states.values(), default=0),
            correct=len(self._correct),
            fsync=syncs_to_disk(self._testnet.directory),
            seconds=round(self._client.now() - self._began, 1),
        )


def run_demo(engine: str, successor: str, log: Log, show: Show) -> DemoResult:
    """Run the demo on a temporary chain, which starts with one engine and ends with another.

    Raises:
        EngineError: An engine is not installed.
        ConfigurationError: The engines are the same, or one cannot run with these validators.
    """
    if engine == successor:
        raise ConfigurationError(f"the demo starts with {engine}; choose another engine for --swap")
    for name, count in ((engine, VALIDATORS), (engine, VALIDATORS - 1), (successor, VALIDATORS - 1)):
        check_engine(name, {}, [1] * count)
    with temporary_testnet("demo", VALIDATORS) as testnet, closing(Client(testnet, TRANSACTION_BYTES)) as client:
        log(0.0, f"bftkit demo · {VALIDATORS} validators · engine {engine} · real processes")
        return Demo(testnet, client, engine, log).run(successor, show)
