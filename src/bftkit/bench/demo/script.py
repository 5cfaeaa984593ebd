"""The demo's steps, which use the operators' commands, and its verdict.

Each step waits until the previous step is complete, so at most one validator is faulty at any time. The commands run as
processes, except `up` and `down`: the demo calls their `LocalNetwork` itself, so that no node can outlive it.
"""

import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Literal

import msgspec

from bftkit.apps.replicated import BlockingClient
from bftkit.bench.demo.callers import Callers
from bftkit.bench.demo.lying import LIE_FILE
from bftkit.bench.demo.tally import Tally, TallyV2
from bftkit.bench.environment import syncs_to_disk
from bftkit.bench.plan import check_engine
from bftkit.bench.ports import reserve_ports
from bftkit.bench.results import CheckedResult
from bftkit.chain import StatusDocument
from bftkit.errors import BftkitError, ConfigurationError, NotReady, OutcomeUnknown
from bftkit.extras import missing_extra
from bftkit.ops import Home, LocalNetwork, fetch_status, homes_at
from bftkit.platform import start_group_guard

VALIDATORS = 4
STEP_CALLS = 60
"""The answers that complete a step. They are more than can be in flight, so new calls have become final."""
BLOCK_INTERVAL_MS = 100
TIMEOUT_S = 300.0
"""How long the demo waits for any one condition before it gives up."""
POLL_S = 0.1

_PROGRAM = """\
from bftkit.bench.demo.lying import lie_on_demand
from bftkit.bench.demo.tally import Tally, TallyV2

lie_on_demand()
"""


Log = Callable[[float, str], None]
"""A callback that receives the elapsed seconds, or 0 for a command and its output, and lines of narration."""
StepName = Literal["kill", "restart", "upgrade", "lie", "swap"]


class DemoStep(msgspec.Struct, frozen=True):
    """A completed step of the demo."""

    name: StepName
    target: str
    """The validator, the new version, or the new engine."""
    pause_ms: int
    """The longest time without an answer during the step."""


class DemoResult(CheckedResult, frozen=True, kw_only=True):
    """The result of `bftkit demo`. Its counts are calls, and `equal_state` covers the correct validators."""

    verdict: Literal["ok", "incomplete", "violated"]
    problems: list[str]
    """The failed checks, and the reason why the demo has stopped early."""
    steps: list[DemoStep]
    committed: int
    height: int
    agreeing: int
    correct: int
    """The number of validators that do not lie."""
    fsync: bool
    seconds: float


class Demo:
    """Performs and narrates the steps. Use `prepared_demo`."""

    def __init__(self, directory: Path, engine: str, log: Log, stack: ExitStack) -> None:
        self._directory, self._engine, self._log, self._began = directory, engine, log, time.monotonic()
        self.path: Path = directory / "net"
        """The directory of the homes."""
        self._guard = stack.enter_context(start_group_guard())
        (directory / "app.py").write_text(_PROGRAM, encoding="utf-8")
        unshown = f"--base-port={reserve_ports(4 * VALIDATORS, stack)[0]} --block-interval-ms={BLOCK_INTERVAL_MS}"
        self._command(f"testnet new net --class app:Tally --engine {engine}", f"{unshown} --chain-id=demo")
        self._homes = *self._correct, self._liar = homes_at(self.path)
        self._network = LocalNetwork(self._homes)
        stack.callback(self._network.kill)
        self._clients = []
        for home in self._homes:
            home.edit(workers=0, allowed_peers=[self._liar.public_key().hex()])  # it stays as a full node
        for home in self._correct:
            url, token = f"http://{home.application()['http']['listen']}", (home.path / "tokens.secret").read_text()
            self._clients.append(stack.enter_context(BlockingClient(url, token.strip())))
        self._callers = Callers(self._clients)
        stack.callback(self._callers.end, abandon=True)
        self._running: list[Home] = []
        self._steps: list[DemoStep] = []
        self._violations: list[str] = []
        self._totals: dict[int, int] | None = None
        self._last: list[StatusDocument] = []

    def run(self, successor: str) -> DemoResult:
        """Perform all steps, or as many as possible, and return the verdict."""
        try:
            self._start()
            self._crash()
            self._upgrade()
            self._lie()
            self._swap(successor)
            self._finish()
        except BftkitError as error:
            return self._result(str(error))
        return self._result()

    def keep_calling(self) -> None:
        """Resume the load after the verdict, so that the chain keeps making blocks. Nothing checks these calls."""
        self._callers.start()

    # --- The steps ---------------------------------------------------------------------------------------------------

    def _start(self) -> None:
        self._show("up net --detach")
        self._up(*self._homes)
        self._callers.start()
        self._show_output(self._command("status net", f"--wait={TIMEOUT_S}"))
        self._show_output(self._command("doctor net", codes=(0, 1))[-1:])  # a check may dislike this machine
        self._go_on()
        self._say(f"+ {VALIDATORS} validators run over TLS, and {len(self._callers.answered)} clients call them")

    def _crash(self) -> None:
        victim = self._await("a leader", self._leader)
        self._show(f"down net/{victim.name} --kill")
        self._running.remove(victim)
        self._network.kill(victim)
        self._complete("kill", victim.name, f"x the leader {victim.name} has crashed, and the chain goes on")
        self._show(f"up net/{victim.name} --detach")
        self._up(victim)
        self._complete("restart", victim.name, f"+ {victim.name} has caught up, and votes again")

    def _upgrade(self) -> None:
        self._command("config set net application.class=app:TallyV2")
        self._log(0, "$ for n in net/n?; do bftkit down $n; bftkit up $n --detach; done")
        leader = self._leader()
        for home in sorted(self._homes, key=lambda each: each is leader):  # so the leader changes only once
            self._running.remove(home)
            self._network.stop(home)
            self._up(home)
        self._command("cluster upgrade 2 --home net", f"--wait={TIMEOUT_S} --timeout={TIMEOUT_S}")
        self._complete("upgrade", "2", "+ the class has version 2, after a rolling restart")

    def _lie(self) -> None:
        name, key = self._liar.name, self._liar.public_key()
        (self._liar.path / LIE_FILE).touch()
        self._say(f"x {name} lies: it votes for two different results at one height")
        self._await(f"evidence against {name}", lambda: key in self._clients[0].call(TallyV2.convicted))
        self._say(f"! {name} is convicted by evidence in a final block")
        unshown = f"--yes --wait={TIMEOUT_S} --timeout={TIMEOUT_S}"
        self._command(f"cluster approve --power net/{name}=0 --home net", unshown)
        self._complete("lie", name, f"+ {name} has lost its power")

    def _swap(self, engine: str) -> None:
        self._show_output(self._command(f"engine swap {engine} net/n0")[:1])
        self._command(f"engine swap {engine} net --wait", f"--timeout={TIMEOUT_S}")
        self._complete("swap", engine, f"+ swapped {self._engine} -> {engine}, with no restart")

    def _finish(self) -> None:
        self._callers.end()
        self._await("the last answers", lambda: not self._callers.in_flight)
        self._totals = self._await("the counts", lambda: self._clients[0].call(Tally.totals))
        convicted = self._await("the convictions", lambda: self._clients[0].call(TallyV2.convicted))
        self._violations += [
            f"evidence against {home.name}, which is correct"
            for home in self._correct
            if home.public_key() in convicted
        ]
        self._last = self._await("the last block on all correct validators", self._level_statuses)
        if len({each.app_hash for each in self._last}) > 1:
            self._violations.append("the correct validators have different states at one height")
        self._show_output([f"{len(self._command('audit verify net'))} logs are valid, and agree on the blocks"])

    # --- Nodes and commands ------------------------------------------------------------------------------------------

    def _up(self, *homes: Home) -> None:
        """Start nodes, and wait until all nodes are ready and find that all validators can vote."""
        self._network.start(*homes, timeout=TIMEOUT_S)
        self._running += homes

        def is_whole() -> bool:
            return all(each.is_ready and each.voting_power == VALIDATORS for each in map(fetch_status, self._homes))

        self._await(f"{', '.join(home.name for home in homes)} to vote", is_whole)

    def _leader(self) -> Home | None:
        with suppress(NotReady):
            leader = fetch_status(self._homes[0]).leader
            return next((home for home in self._homes if home.public_key().hex() == leader), None)
        return None

    def _level_statuses(self) -> list[StatusDocument]:
        statuses = [*map(fetch_status, self._correct)]
        return statuses if len({each.height for each in statuses}) == 1 else []

    def _command(self, shown: str, unshown: str = "", codes: Sequence[int] = (0,)) -> list[str]:
        """Show and run a command, and return its output. `unshown` has options that a user would not need."""
        self._show(shown)
        ended = subprocess.run(
            [sys.executable, "-P", "-m", "bftkit", *shown.split(), *unshown.split()],
            cwd=self._directory,
            env={name: value for name, value in os.environ.items() if not name.startswith("BFTKIT_")},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            process_group=self._guard.pid,  # Ctrl-C reaches only the demo, and the command ends with it
            check=False,
        )
        if ended.returncode not in codes:
            raise NotReady(f"`bftkit {shown}` has failed:\n{(ended.stdout + ended.stderr).strip()}")
        return ended.stdout.splitlines()

    # --- Waiting -----------------------------------------------------------------------------------------------------

    def _await[T](self, what: str, condition: Callable[[], T | None]) -> T:
        """Return the first true result of a function, or raise if a node or a call fails, or the time is up."""
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            self._network.require_running(self._running)
            if self._callers.errors:
                raise NotReady(self._callers.errors[0])
            with suppress(NotReady, OutcomeUnknown):
                if result := condition():
                    return result
            if time.monotonic() > deadline:
                raise NotReady(f"gave up after waiting {TIMEOUT_S:g} s for {what}")
            time.sleep(POLL_S)

    def _go_on(self) -> int:
        """Wait for further answers, and return the longest time without one since the last step, in milliseconds."""
        goal = sum(self._callers.answered) + STEP_CALLS
        self._await("the chain to go on", lambda: sum(self._callers.answered) >= goal)
        return self._callers.take_pause_ms()

    def _complete(self, name: StepName, target: str, text: str) -> None:
        self._steps.append(step := DemoStep(name, target, self._go_on()))
        self._say(f"{text} · pause {step.pause_ms:,} ms")

    # --- Narration and the verdict -----------------------------------------------------------------------------------

    def _say(self, text: str) -> None:
        self._log(time.monotonic() - self._began, text)

    def _show(self, command: str) -> None:
        self._log(0, f"$ bftkit {command}")

    def _show_output(self, lines: Sequence[str]) -> None:
        self._log(0, "\n".join(f"  {line}" for line in lines))

    def _result(self, failure: str = "") -> DemoResult:
        lost, repeated = self._callers.lost_and_repeated(self._totals)
        states = Counter(each.app_hash for each in self._last)
        return DemoResult(
            verdict="violated" if self._violations or lost or repeated else "incomplete" if failure else "ok",
            problems=[*self._violations, *[failure] * bool(failure)],
            steps=self._steps,
            committed=sum(self._callers.answered),
            lost=lost,
            duplicated=repeated,
            unknown=self._callers.in_flight,
            equal_state=len(states) <= 1,
            height=max((each.height for each in self._last), default=0),
            agreeing=max(states.values(), default=0),
            correct=len(self._correct),
            fsync=syncs_to_disk(self._directory),
            seconds=round(time.monotonic() - self._began, 1),
        )


@contextmanager
def prepared_demo(engine: str, successor: str, log: Log) -> Iterator[Demo]:
    """Create a temporary chain that can start with one engine and end with another, and leave nothing behind.

    Raises:
        EngineError: An engine is not installed.
        ConfigurationError: The engines are the same, one cannot run with these validators, or an extra is missing.
    """
    if engine == successor:
        raise ConfigurationError(f"the demo starts with {engine}; choose another engine for --swap")
    for name, count in ((engine, VALIDATORS), (engine, VALIDATORS - 1), (successor, VALIDATORS - 1)):
        check_engine(name, {}, [1] * count)
    if missing := missing_extra("the demo", "httptools", "starlette", "uvicorn", "websockets", "urllib3"):
        raise ConfigurationError(missing)
    with tempfile.TemporaryDirectory(prefix="bftkit-demo-") as directory, ExitStack() as stack:
        log(0, f"bftkit demo · {VALIDATORS} validators · engine {engine} · real processes")
        log(0, "each node is a Validator, and its application here is a replicated class")
        log(0, "your own node software (--factory) and ABCI (--abci) run on the same host")
        yield Demo(Path(directory), engine, log, stack)
