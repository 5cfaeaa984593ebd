"""Determinism properties: the same inputs produce the same outputs, at any time and in any process."""

import os
import pickle
import subprocess
import sys
from collections.abc import Sequence
from hashlib import sha256
from pathlib import Path

from bftkit.core.engine import EngineSpec
from bftkit.core.inputs import EngineInput
from bftkit.core.outputs import EngineOutput
from bftkit.testing.conformance.case import Trial, expect, promise
from bftkit.testing.conformance.plans import eventful, rough
from bftkit.testing.engine_specs import spec_of
from bftkit.testing.engines.group import Instance
from bftkit.testing.simulator.replay import installed_name
from bftkit.testing.violation import Violation

_LATER_MS = 86_400_000_000
"""Clock offset used to check that outputs do not depend on absolute time."""

_HASH_SEEDS = ("0", "1", "4242")
_SECONDS = 120

_PROGRAM = "from bftkit.testing.conformance.determinism import main; main()"


def journal(trial: Trial, *, begin_ms: int = 0) -> list[tuple[int, list[EngineOutput]]]:
    """Run a trial's scenario, and return the outputs of each step in order."""
    steps: list[tuple[int, list[EngineOutput]]] = []

    def note(instance: Instance, event: EngineInput, outputs: list[EngineOutput]) -> None:
        steps.append((instance.number, outputs))

    trial.play(note, begin_ms=begin_ms)
    return steps


@promise("repeatable", "determinism", rough)
def repeatable(trial: Trial) -> None:
    """The same inputs produce the same outputs, regardless of earlier runs and of the clock's start time."""
    first = journal(trial)
    trial.again(rough(trial)).play()
    for second, when in ((journal(trial), "a second time"), (journal(trial, begin_ms=_LATER_MS), "at a later time")):
        for step, (one, other) in enumerate(zip(first, second, strict=False)):
            expect(one == other, f"step {step} of n{one[0]} gives {one[1]}, and {when} {other[1]} of n{other[0]}")
        expect(len(first) == len(second), f"there are {len(first)} steps, and {when} {len(second)}")


@promise("hash-seeds", "determinism", eventful, once=True, seeds=2, max_runs=1)
def hash_seeds(trial: Trial) -> None:
    """A run depends neither on set iteration order nor on the Python version.

    Run the same scenario in processes with different hash seeds, and under the given interpreters.
    """
    try:
        work = pickle.dumps(
            (
                installed_name(trial.spec) or trial.spec,
                trial.property.name,
                trial.members,
                trial.seed,
                tuple(trial.lines),
            )
        )
    except (pickle.PicklingError, AttributeError) as error:
        raise Violation(f"cannot pickle the engine specification for another process: {error}") from error
    digests = {f"hash seed {seed}": _digest_under(sys.executable, sys.path, seed, work) for seed in _HASH_SEEDS}
    expect(len(set(digests.values())) == 1, f"runs under several hash seeds differ: {digests}")
    for interpreter in trial.interpreters:
        digests[interpreter] = _digest_under(interpreter, _shared_paths(), _HASH_SEEDS[0], work)
    expect(len(set(digests.values())) == 1, f"runs under several interpreters differ: {digests}")


def _shared_paths() -> list[str]:
    """Return the `sys.path` entries that are outside this interpreter's installation and virtual environment."""
    own = tuple(str(Path(prefix).resolve()) + os.sep for prefix in {sys.prefix, sys.base_prefix, sys.exec_prefix})
    return [path for path in sys.path if not str(Path(path).resolve()).startswith(own)]


def _digest_under(interpreter: str, paths: Sequence[str], hash_seed: str, work: bytes) -> str:
    environment = {**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": os.pathsep.join(paths)}
    command = [interpreter, "-c", _PROGRAM]
    done = subprocess.run(command, input=work, capture_output=True, env=environment, check=False, timeout=_SECONDS)
    if done.returncode:
        problem = done.stderr.decode(errors="replace")[-2_000:]
        raise Violation(f"the run failed in a subprocess of {interpreter}: {problem}")
    return done.stdout.decode().strip()


def main() -> None:
    """Run the pickled trial from standard input, and write a digest of its outputs to standard output."""
    work: tuple[str | EngineSpec, str, int, int, tuple[str, ...]] = pickle.load(sys.stdin.buffer)
    engine, name, members, seed, lines = work
    trial = Trial(next(one for one in PROPERTIES if one.name == name), spec_of(engine), members, seed).again(lines)
    digest = sha256()
    for item in journal(trial):
        digest.update(repr(item).encode())  # it differs if anything does, even the order of a set
    sys.stdout.write(digest.hexdigest() + "\n")


PROPERTIES = (repeatable, hash_seeds)
