"""`bftkit gateway` as curl, Node.js and schemathesis see it."""

import json
import os
import re
import shutil
import socket
import subprocess
import sys
import time
from contextlib import contextmanager
from importlib.util import find_spec

import pytest

from benchmarks.gateway import ROOT, processes
from tests.docs.test_traces_page import MEMBERS, PATIENCE_S, collector  # noqa: F401 - a fixture

pytestmark = [pytest.mark.processes, pytest.mark.network]

SCHEMATHESIS = """
[checks.positive_data_acceptance]
# It repeats its values of Idempotency-Key with other bodies, which no schema can rule out.
# A height of another generation gets 410.
expected-statuses = ["2xx", "404", "409", "410", "422"]

[[operations]]
include-path-regex = "/proofs/"
# An idle cluster makes one checkpoint a second.
generation.max-examples = 3
"""


@pytest.fixture(scope="module")
def till():
    with processes("raft", 1, "till:Till", ROOT / "examples/nodejs") as running:
        yield running


def program(name):
    return shutil.which(name) or pytest.fail(f"this test needs the program {name}")


@contextmanager
def output_of(*command, **environment):
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=os.environ | environment) as process:
        try:
            yield process.stdout
        finally:
            process.kill()


def curl(running, path, *options):
    url = f"http://127.0.0.1:{running.port}/api/v1{path}"
    return output_of(program("curl"), "-sN", "--noproxy", "*", "--oauth2-bearer", running.tokens[0], *options, url)


def sell(running, item):
    with curl(running, "/commands/sell", "--json", json.dumps({"item": item})) as output:
        return json.load(output)


def test_curl_calls_queries_and_follows(till):
    with curl(till, "/events") as lines:
        messages = (json.loads(line[6:]) for line in lines if line.startswith("data: "))
        assert next(messages)["type"] == "position"
        sold = sell(till, "cake")
        event = next(message for message in messages if message["type"] == "event")
    assert (event["height"], event["data"]) == (sold["height"], {"item": "cake", "count": 1})
    with curl(till, "/queries/total?item=cake") as output:
        assert json.load(output)["result"] == sold["result"] == 1


def test_node_calls_queries_and_follows(till):
    example = ROOT / "examples/nodejs/till.mjs"
    assert len(example.read_text().splitlines()) <= 30
    with output_of(program("node"), example, f"http://127.0.0.1:{till.port}", TOKEN=till.tokens[1]) as lines:
        assert [next(lines), next(lines)] == ["total 2\n", 'Sold {"item":"tea","count":2}\n']
        sell(till, "milk")
        assert next(lines) == 'Sold {"item":"milk","count":1}\n'


@pytest.mark.page("docs/operate/gateway.md")
def test_the_page_runs(page):
    program("curl")
    with socket.create_server(("127.0.0.1", 0)) as free:
        page.replacements["8080"] = str(free.getsockname()[1])
    page.run()


def test_the_trace_of_a_request_reaches_every_member(collector, tmp_path, monkeypatch):  # noqa: F811
    (setup,) = re.findall(
        r"# otel/sitecustomize.py\n(.*?)```", (ROOT / "docs/operate/monitor.md").read_text(), re.DOTALL
    )
    (tmp_path / "sitecustomize.py").write_text(setup)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{collector.server_port}")
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "100")
    header, members = f"traceparent: 00-{7:032x}-{9:016x}-01", set()
    with processes("pbft", 4, "till:Till", ROOT / "examples/nodejs") as running:
        deadline = time.monotonic() + PATIENCE_S
        # A member that is not yet connected misses a call.
        while members != set(MEMBERS) and time.monotonic() < deadline:
            with curl(running, "/commands/sell", "--json", '{"item": "tea"}', "-H", header) as output:
                output.read()
            time.sleep(0.3)
            spans = [span for _, span in collector.spans if int.from_bytes(span.trace_id) == 7]
            calls = {span.span_id for span in spans if int.from_bytes(span.parent_span_id) == 9}
            attributes = [each for span in spans if span.parent_span_id in calls for each in span.attributes]
            members = {each.value.string_value for each in attributes if each.key == "bftkit.member"}
    assert members == set(MEMBERS)


def test_schemathesis_finds_nothing(tmp_path):
    """It cannot read the streams, which never end."""
    assert find_spec("schemathesis"), "this test needs schemathesis, of the dependency group `outside`"
    (tmp_path / "schemathesis.toml").write_text(SCHEMATHESIS)
    with processes("raft", 1, "tests.web.market:Market", ROOT, "--require-token") as running:
        command = [sys.executable, "-c", "from schemathesis.cli import schemathesis; schemathesis()", "run"]
        command += [f"http://127.0.0.1:{running.port}/openapi.json", "--checks", "all", "--max-examples", "10"]
        command += ["--seed", "1", "--header", f"Authorization: Bearer {running.tokens[0]}"]
        command += ["--exclude-operation-id-regex", "^(watch_.*|events|blocks)$", "--suppress-health-check", "too_slow"]
        found = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert found.returncode == 0, found.stdout + found.stderr
    assert "Tested: 11" in found.stdout, found.stdout
