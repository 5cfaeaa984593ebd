"""Project checks: `uv run nox` runs the quick ones, and `uv run nox -s full` runs all that need only Python and curl.

Each session has its own virtual environment under `.nox`, built from `uv.lock`. With a warm cache, that takes a second
or two. Interpreters are never downloaded.
"""

import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import nox
from nox.command import CommandFailed

nox.needs_version = ">=2026.12"
nox.options.default_venv_backend = "uv"
nox.options.download_python = "never"
nox.options.sessions = ["lint", "fast"]

ROOT = Path(__file__).parent
SITE = ROOT / "build" / "docs"
JOBS = [("tests",), ("lint", "typing", "docs", "package", "examples")]
"""Jobs run in parallel, and their sessions in sequence. A third job would starve the programs that run in real time."""
MUTANT_TEST = "tests/mutants/test_mutants.py::test_a_mutant_is_found_by_a_rule"
"""The test that duplicates the `mutants` session."""

NIGHTLY = "0:10000"
"""The default seed range of a campaign, sized for one night on a few cores."""
SIZES = {"pbft": "4,7", "raft": "3,5,7", "hotstuff": "4,7", "minimmit": "6,7,11"}
"""The group sizes that a campaign simulates, by engine."""
VARIANTS = {
    "hotstuff with three chains": ("hotstuff", "rules=three_chain"),
}
"""Non-default engine options that change the protocol rules. Each runs with a tenth of the seeds."""
LARGEST = 31
"""Size of the largest simulated group, which runs with only a few seeds."""
CLASS = "tests.testing.simulator.classes.counters:Counters"
"""The replicated class that each engine runs with a tenth of the seeds."""


COMPILED_ONCE = {"PYTHONDONTWRITEBYTECODE": ""}
"""Enables bytecode caching even if the environment disables it, because the tests start hundreds of processes."""

NO_UPDATE_CHECK = {"PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"}
"""Keeps pyright from asking the package index for a newer version."""
PACKAGES = ["bftkit", *sorted(path.parent.name for path in ROOT.glob("plugins/*/plugin.py"))]
"""The packages in the wheel that have a typed interface and need no extra."""


def synchronize(session: nox.Session, *options: str) -> None:
    """Sync the session's environment with the lock file, and install the project in editable mode.

    `options` are passed to `uv sync`.
    """
    where = session.virtualenv.location
    session.run_install(
        *("uv", "sync", "--frozen", "--quiet", "--extra=plots", f"--python={where}", *options),
        env={"UV_PROJECT_ENVIRONMENT": where, "UV_PYTHON_DOWNLOADS": "never"},
    )


@nox.session(reuse_venv=True)
def lint(session: nox.Session) -> None:
    """Check formatting, lint rules, import layering and spelling."""
    synchronize(session)
    session.run("ruff", "format", "--check", ".")
    session.run("ruff", "check", ".")
    session.run("lint-imports", "--no-logo")
    session.run("python", "-m", "tests.house.docstrings")
    session.run("codespell")


@nox.session(reuse_venv=True)
def typing(session: nox.Session) -> None:
    """Check the types of the source, the benchmarks and this file."""
    synchronize(session)
    session.run("mypy", "--strict")


@nox.session(reuse_venv=True)
def fast(session: nox.Session) -> None:
    """Run the fast tests, and the programs of the README on real processes."""
    synchronize(session)
    run_tests(session, 2, "-m", "fast", *session.posargs)


@nox.session(venv_backend="none")
def full(session: nox.Session) -> None:
    """Run the tests in parallel with lint, typing, examples, docs and package, whose output is buffered."""

    def passes(job: tuple[str, ...]) -> bool:
        command = [
            sys.executable,
            "-m",
            "nox",
            "--sessions",
            *job,
            "--",
            *(session.posargs if job == JOBS[0] else ()),
        ]
        output = None if job == JOBS[0] else subprocess.PIPE
        done = subprocess.run(command, stdout=output, stderr=subprocess.STDOUT, text=True, check=False)
        sys.stderr.write(done.stdout or "")
        return done.returncode == 0

    with ThreadPoolExecutor(len(JOBS)) as threads:
        passed = dict(zip(JOBS, threads.map(passes, JOBS), strict=True))
    if failed := [" or ".join(job) for job in JOBS if not passed[job]]:
        session.error(f"failed: {'; '.join(failed)}")


def run_tests(session: nox.Session, processes: int, *arguments: str) -> None:
    """Run pytest with the given number of processes. The session fails if no tests are collected."""
    session.run("pytest", "-n", str(processes), "--dist", "worksteal", *arguments, env=COMPILED_ONCE)


@nox.session(reuse_venv=True)
def tests(session: nox.Session) -> None:
    """Run all but the slow tests. Use three processes, because many tests mostly wait."""
    synchronize(session)
    run_tests(session, 3, *(session.posargs or ["-m", "not slow"]))


@nox.session(reuse_venv=True)
def examples(session: nox.Session) -> None:
    """Check the types of the example programs, and run them."""
    synchronize(session, "--group=examples")
    session.run("mypy", "--strict", "examples")
    run_tests(session, 2, "tests/examples", *session.posargs)


@nox.session(reuse_venv=True)
def docs(session: nox.Session) -> None:
    """Build the site into `build/docs`. A warning, such as a link to a missing page or heading, is an error."""
    synchronize(session, "--group=docs")
    # Sphinx does not know that pages depend on the code and on included files, so nothing of the last build is kept.
    shutil.rmtree(SITE, ignore_errors=True)
    options = ("--fail-on-warning", "--quiet", f"--doctree-dir={session.create_tmp()}", "--fresh-env")
    session.run("sphinx-build", *options, "docs", str(SITE), *session.posargs)
    session.log(f"open the site at {SITE / 'index.html'}")


@nox.session(reuse_venv=True, default=False)
def outside(session: nox.Session) -> None:
    """Test with the programs of other projects: ABCI applications, Chromium, Node.js, SoftHSM, nginx and Helm."""
    synchronize(session, "--group=outside")
    run_tests(session, 3, "tests/outside", *(session.posargs or ["-m", "not slow"]))


@nox.session(reuse_venv=True, default=False)
def thorough(session: nox.Session) -> None:
    """Run the slow tests: long runs and more seeds, engines, sizes and event loops. Mutants have their own session."""
    synchronize(session)
    run_tests(session, 2, "-m", "slow", f"--deselect={MUTANT_TEST}", *session.posargs)


def verify_types(session: nox.Session) -> None:
    """Fail unless pyright knows every public type of the installed wheel; gaps in other packages do not count."""
    for name in PACKAGES:
        session.run("pyright", "--verifytypes", name, "--ignoreexternal", silent=True, env=NO_UPDATE_CHECK)


def build_and_try(session: nox.Session, dist: Path) -> None:
    """Build and check the sdist, wheel and SBOM in `dist`, then test the wheel in a clean environment."""
    temporary = Path(session.create_tmp()).resolve()
    shutil.rmtree(dist, ignore_errors=True)
    session.run("python", "-m", "tests.releases.wheels")
    session.run("uv", "build", "--quiet", f"--out-dir={dist}")  # the wheel is built from the sdist
    (wheel,) = dist.glob("*.whl")
    pins, sbom = temporary / "pins.txt", dist / wheel.name.replace("-py3-none-any.whl", ".cdx.json")
    export = ("uv", "export", "--frozen", "--quiet", "--no-default-groups", "--all-extras")
    session.run(*export, "--no-emit-project", "--no-hashes", f"--output-file={pins}")
    session.run(*export, "--format=cyclonedx1.5", f"--output-file={sbom}")
    session.install("--no-deps", str(wheel))
    session.run("python", "-m", "tests.releases.distributions", str(dist))
    with session.chdir(temporary), ThreadPoolExecutor() as beside:  # keep the sources off the import path
        types = beside.submit(verify_types, session)
        empty = temporary / "empty"
        session.run("uv", "venv", "--quiet", "--clear", f"--python={sys.executable}", str(empty))
        for extras, part in (("", "library"), ("[cli]", "command")):
            wanted = f"bftkit{extras} @ {wheel.as_uri()}"
            session.run("uv", "pip", "install", "--quiet", f"--python={empty}", f"--constraint={pins}", wanted)
            program = (str(empty / "bin" / "python"), "-P", str(ROOT / "tests/releases/installed.py"), part)
            session.run(*program, external=True, env=COMPILED_ONCE)
        types.result()


@nox.session(reuse_venv=True)
def package(session: nox.Session) -> None:
    """Build the distributions, check their contents and types, and test the wheel."""
    synchronize(session, "--group=package", "--no-install-project")
    build_and_try(session, Path(session.create_tmp()).resolve() / "dist")


@nox.session(reuse_venv=True, default=False)
def release(session: nox.Session) -> None:
    """Build the release artifacts in `dist` and test them. Nothing is uploaded."""
    synchronize(session, "--group=package", "--no-install-project")
    session.run("python", "-m", "tests.releases.readiness")
    build_and_try(session, ROOT / "dist")


@nox.session(reuse_venv=True, default=False)
def coverage(session: nox.Session) -> None:
    """Measure which lines and branches the tests reach."""
    synchronize(session)
    session.run("pytest", "-n", "2", "--cov", "--cov-report=", *session.posargs, env=COMPILED_ONCE)
    session.run("coverage", "report")


def campaign_runs(seeds: str, options: list[str]) -> dict[str, list[str]]:
    """Return the campaign's commands by name: the chain's schedules, large groups, a replicated class and Twins."""
    first, end = map(int, seeds.split(":"))
    tenth = f"{first}:{first + max(1, (end - first) // 10)}"
    runs = {}
    for engine, sizes in SIZES.items():
        command = ["sim", "run", "--engine", engine, *options]
        runs[engine] = [*command, "--seeds", seeds, "--validators", sizes]
        runs[f"{engine} of {LARGEST}"] = [*command, "--seeds", f"{first}:{first + 10}", "--validators", str(LARGEST)]
        runs[f"{engine} with a class"] = [*command, "--seeds", tenth, "--validators", sizes, "--application", CLASS]
    for name, (engine, option) in VARIANTS.items():
        command = ["sim", "run", "--engine", engine, *options]
        runs[name] = [*command, "--seeds", tenth, "--validators", SIZES[engine], "--option", option]
    for engine in ("pbft", "hotstuff", "minimmit"):
        runs[f"{engine} with twins"] = ["sim", "twins", "--engine", engine, "--views", "3"]
    return runs


@nox.session(reuse_venv=True, default=False)
def mutants(session: nox.Session) -> None:
    """Run mutation tests: break one rule at a time and check that a test fails. `-- NAME ...` selects mutants."""
    synchronize(session)
    session.run("python", "-m", "tests.mutants", *session.posargs, env=COMPILED_ONCE)


@nox.session(reuse_venv=True, default=False)
def campaign(session: nox.Session) -> None:
    """Run the nightly simulation campaign. `-- A:B` selects the seeds; other arguments go to `bftkit sim run`."""
    synchronize(session)
    session.notify("mutants", posargs=[])
    seeds, *options = session.posargs or [NIGHTLY]
    directory = Path(session.create_tmp()).resolve()
    failed = []
    for name, words in campaign_runs(seeds, options).items():
        with (directory / f"{name}.json").open("w") as document:
            try:
                session.run("bftkit", *words, "--json", stdout=document, stderr=sys.stderr)
            except CommandFailed:
                failed.append(name)
    first, end = map(int, seeds.split(":"))
    try:
        session.run("python", "-m", "tests.apps.replicated.batteries.schedules", f"{first}:{min(end, first + 2_000)}")
    except CommandFailed:
        failed.append("batteries")
    session.log(f"the results are in {directory}")
    if failed:
        session.error(f"failed: {', '.join(failed)}")
