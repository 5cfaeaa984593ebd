"""The programs in `examples/`, run as their first lines say, each in a directory of its own."""

import ast
import json
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import sha256
from pathlib import Path

import pytest

from tests.docs.pages import ROOT, Page, text_of
from tests.ports import base_port, choose_ports

pytestmark = [pytest.mark.processes, pytest.mark.network]

EXAMPLES = ROOT / "examples"
HANGS_S = 60


def example(name: str, directory: Path) -> Path:
    """Copy an example into a directory. A test looks for the calls of this function."""
    return Path(shutil.copy(EXAMPLES / name, directory))


def program(name: str) -> str:
    """Return the path of a program that is installed beside this Python."""
    return str(Path(sys.executable).with_name(name))


def run(directory: Path, name: str, *arguments: str) -> str:
    done = subprocess.run(
        [program(name), *arguments], cwd=directory, capture_output=True, text=True, timeout=3 * HANGS_S, check=False
    )
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr}"
    return done.stdout


def test_every_example_is_run_and_listed() -> None:
    paths = [path for path in EXAMPLES.iterdir() if path.suffix in {".py", ".ipynb"}]
    names = {path.name for path in paths}
    # own_node.py has its own test file, and abci_app.py is tested in tests/apps/abci.
    assert set(re.findall(r'example\("(.+?)", ', Path(__file__).read_text("utf-8"))) == names - {
        "own_node.py",
        "abci_app.py",
    }
    assert set(re.findall(r"\]\((.+?)\)", text_of("examples/README.md"))) == names
    shown = set(re.findall(r"literalinclude} .*/(.+)", text_of("docs/library/examples.md")))
    assert shown == names - {"shop.py", "shopping.ipynb", "scheduler.py", "own_node.py", "abci_app.py", "oracle.py"}
    assert "literalinclude} ../../examples/scheduler.py" in text_of("docs/start/scheduler.md")


def code_of(text: str) -> str:
    """Return a program without its comments and its docstring."""
    tree = ast.parse(text)
    return ast.unparse(ast.Module(tree.body[ast.get_docstring(tree) is not None :], []))


@pytest.mark.page("docs/start/scheduler.md")
def test_the_scheduler_loses_no_job_with_its_leader(page: Page) -> None:
    def jobs() -> set[int]:
        return set(map(int, re.findall(r"job (\d+): backup", (page.directory / "jobs.log").read_text("utf-8"))))

    example("scheduler.py", page.directory)
    page.replacements["26650"] = base_port()
    page.run(before="jobs -p")
    due = set(range(1, max(jobs()) + 3))
    while due - jobs():
        time.sleep(0.1)
    page.run()


@pytest.mark.page("docs/start/fastapi-service.md")
def test_the_tutorial_builds_the_shop_which_survives_a_killed_process(page: Page, tmp_path: Path) -> None:
    page.run(before="testnet new")
    written, kept = page.directory / "shop.py", example("shop.py", tmp_path)
    assert code_of(written.read_text("utf-8")) == code_of(kept.read_text("utf-8"))
    page.replacements["26650"] = base_port()
    for number, port in enumerate(choose_ports(4)):
        page.replacements |= {f"port 800{number}": f"port {port}", f":800{number}": f":{port}"}
    page.run(before="jobs -p")
    assert page.shell("curl -sX POST -o /dev/null -w '%{http_code}' '127.0.0.1:8001/apple?by=-4'") == "409"
    page.run()


def test_the_shop_gives_the_subclass_of_an_error_the_status_of_its_base(tmp_path: Path) -> None:
    example("shop.py", tmp_path)
    overload = "import anyio, bftkit, shop; print(anyio.run(shop.explain, None, bftkit.NotAccepted('no')).status_code)"
    assert run(tmp_path, "python", "-c", overload) == "503\n"


@contextmanager
def member(directory: Path, name: str) -> Iterator[subprocess.Popen[str]]:
    command = [program("python"), "member.py", f"net/{name}"]
    with subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def starts_of(process: subprocess.Popen[str]) -> int:
    assert process.stdout is not None
    return int(process.stdout.readline().removeprefix("starts so far:"))


def test_the_member_keeps_its_state_and_stops_on_a_signal(tmp_path: Path) -> None:
    example("member.py", tmp_path)
    run(tmp_path, "bftkit", "testnet", "new", "net", "--embedded", "--base-port", base_port())
    with member(tmp_path, "n1") as first, member(tmp_path, "n2") as second, member(tmp_path, "n3") as third:
        assert sorted(map(starts_of, (first, second, third))) == [1, 2, 3]
        for starts, number in enumerate([signal.SIGTERM, signal.SIGINT], 4):
            with member(tmp_path, "n0") as process:
                assert starts_of(process) == starts
                process.send_signal(number)
                assert process.stdout is not None
                assert "stopped" in process.stdout.read()
                assert process.wait() == 0


def test_the_hash_chain_has_the_documents_in_order(tmp_path: Path) -> None:
    head = bytes(32)
    for document in (b"offer", b"contract", b"invoice"):
        head = sha256(head + sha256(document).digest()).digest()
    assert run(tmp_path, "python", example("hash_chain.py", tmp_path).name).endswith(f"head {head.hex()}\n")


def test_each_worker_verifies_a_part_of_the_block(tmp_path: Path) -> None:
    printed = run(tmp_path, "python", example("workers.py", tmp_path).name)
    assert sum(map(int, re.findall(r"verified (\d+)", printed))) == 1_000
    assert printed.count("worker ") == 3


def test_the_oracle_ignores_the_liar(tmp_path: Path) -> None:
    assert run(tmp_path, "python", example("oracle.py", tmp_path).name) == "the certified price is 100\n"


def test_the_auction_ends(tmp_path: Path) -> None:
    *lines, winner = run(tmp_path, "python", example("auction.py", tmp_path).name).splitlines()
    assert any(line.startswith("hotstuff runs") for line in lines)
    assert re.fullmatch(r"(ann|bob) 20", winner)


def test_the_notebook_shows_what_is_stored_in_it(tmp_path: Path) -> None:
    stored = json.loads(example("shopping.ipynb", tmp_path).read_text("utf-8"))
    run(tmp_path, "jupyter-execute", "--inplace", "shopping.ipynb")
    executed = json.loads((tmp_path / "shopping.ipynb").read_text("utf-8"))
    outputs = [[cell.get("outputs") for cell in notebook["cells"]] for notebook in (stored, executed)]
    assert outputs[0] == outputs[1]


def test_the_tests_pass(tmp_path: Path) -> None:
    example("shop.py", tmp_path)
    assert "5 passed" in run(tmp_path, "pytest", "-p", "no:cacheprovider", example("test_shop.py", tmp_path).name)
