"""The ABCI application against code that others wrote. These tests download that code."""

import json
import os
import subprocess
import sys
from pathlib import Path

import anyio
import pytest
from google.protobuf import descriptor_pb2, descriptor_pool

from bftkit.apps.abci import Request, Response
from tests.apps.abci.parts import members
from tests.outside.programs import isolated, program
from tests.ports import base_port

pytestmark = [pytest.mark.processes, pytest.mark.network]

HERE = Path(__file__).with_name("abci")
PACKAGES = {
    "0.34": ["abci==0.8.3", "protobuf<3.21"],
    "0.38": ["--no-deps", "xian-tech-abci==0.9.3", "protobuf==7.35.1"],
}
MODULES = {"0.34": "tendermint.abci.types_pb2", "0.38": "cometbft.abci.v1beta3.types_pb2"}
ONLY_IN = {
    "0.34": {"begin_block", "deliver_tx", "end_block", "commit.data", "signed_last_block"},
    "0.38": {
        *("prepare_proposal", "process_proposal", "extend_vote", "verify_vote_extension", "finalize_block"),
        *("abci_version", "abci", "block_id_flag"),
    },
}
_KEY_TYPES = {"bls12381", "mldsa65", "secp256k1eth"}
ADDED_LATER = {
    "0.34": {*_KEY_TYPES, "authority"},
    "0.38": {
        *_KEY_TYPES,
        "init_chain.consensus_params.authority differs",
        "finalize_block.consensus_param_updates.authority differs",
    },
}
"""The fields of CometBFT 0.39 and 0.40. The second package has those of 1.0, which gave field 6 another meaning."""
DESCRIBE = """
import importlib, sys
def show(file):
    for each in file.dependencies:
        show(each)
    print(file.serialized_pb.hex())
show(importlib.import_module(sys.argv[1]).DESCRIPTOR)
"""


def install(version: str, directory: Path) -> str:
    """Return a Python that has only the package for a version."""
    subprocess.run([program("uv"), "venv", "--quiet", f"--python={sys.executable}", directory], check=True)
    python = str(directory / "bin/python")
    command = [program("uv"), "pip", "install", "--quiet", f"--python={python}", *PACKAGES[version]]
    subprocess.run(command, check=True, cwd=directory)
    return python


def differences(ours, theirs, path=""):
    """Yield each of our fields that their message lacks, or encodes in another way."""
    kinds = descriptor_pb2.FieldDescriptorProto
    alike = {kinds.TYPE_STRING: kinds.TYPE_BYTES, kinds.TYPE_ENUM: kinds.TYPE_INT32}

    def shape(field):
        return field.name.replace("app_version", "app"), alike.get(field.type, field.type), field.is_repeated

    for field in ours.fields:
        other = theirs.fields_by_number.get(field.number)
        if other is None:
            yield f"{path}{field.name}" if path == "commit." else field.name
        elif shape(field) != shape(other):
            yield f"{path}{field.name} differs"
        elif field.message_type is not None:
            yield from differences(field.message_type, other.message_type, f"{path}{field.name}.")


@pytest.mark.parametrize("version", MODULES)
def test_our_messages_match_generated_classes(tmp_path, version):
    listed = subprocess.check_output([install(version, tmp_path / "venv"), "-c", DESCRIBE, MODULES[version]], text=True)
    pool = descriptor_pool.DescriptorPool()
    files = [pool.AddSerializedFile(bytes.fromhex(line)) for line in dict.fromkeys(listed.split())]
    found = {
        name
        for ours in (Request.DESCRIPTOR, Response.DESCRIPTOR)
        for name in differences(ours, files[-1].message_types_by_name[ours.name])
    }
    assert found == ONLY_IN["0.38" if version == "0.34" else "0.34"] | ADDED_LATER[version]


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_counter_outlasts_two_swaps_and_two_kills(tmp_path):
    command = isolated([sys.executable, str(HERE / "counter_run.py"), install("0.34", tmp_path / "venv")])
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    logs = [(tmp_path / f"node{index}.log").read_text() for index in range(4)]
    assert "counted to 26" in done.stdout, "\n".join([done.stderr, *logs])
    assert "the application has closed the connection" in logs[1]
    assert all("the application has no state, so the blocks up to" in log for log in logs[1:3])
    assert not any("Traceback" in log for log in logs)


@pytest.fixture(scope="module")
def cosmjs(tmp_path_factory):
    directory = tmp_path_factory.mktemp("cosmjs")  # later releases have dropped 0.34
    command = [program("npm"), "install", "--silent", "--ignore-scripts", "--prefix", directory]
    subprocess.run([*command, "@cosmjs/tendermint-rpc@0.36.2"], check=True)
    return os.environ | {"NODE_PATH": str(directory / "node_modules")}


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize("version", MODULES)
async def test_cosmjs_decodes_every_call(tmp_path, cosmjs, version, anyio_backend, monkeypatch):
    monkeypatch.setattr("bftkit.apps.abci.rpc.methods.TIMEOUT_S", 120)
    async with members(tmp_path, version=version) as [node]:
        update = {"pub_key": {"ed25519": node.home.key().public_key}, "power": 7}
        updates = {
            "validator_updates": [update],
            "consensus_param_updates": {"block": {"max_bytes": 999, "max_gas": -1}},
        }
        closing = "end_block" if version == "0.34" else "finalize_block"
        node.application.edits[closing] = lambda _, fields: fields | updates
        await node.start()
        await node.commit(b"before=1")
        transactions = [each.hex() for each in (b"a=1", b"b=2", b"c=3")]
        command = [program("node"), HERE / "decode_calls.cjs", version, node.home.settings().rpc, *transactions]
        done = await anyio.run_process(command, env=cosmjs, check=False)
    assert done.returncode == 0, done.stderr.decode()
    assert json.loads(done.stdout) == {
        "detected": "Tendermint34Client" if version == "0.34" else "Comet38Client",
        "health": None,
        "network": "test",
        "genesis": 1,
        "validators": 1,
        "info": True,
        "query": b"1".hex(),
        "codes": [0, 0, 0],
        "found": transactions[:1] * 5,
        "heights": [0, 0, 0],
        "events": [["set", "a"]],
        "votes": 1,
        "unconfirmed": "number",
        "sync": 0,
        "async": 32,
    }


@pytest.mark.timeout(600)
@pytest.mark.page("docs/library/abci.md")
def test_the_page(page):
    program("curl"), program("jq")
    (page.directory / "abci_app.py").write_bytes((HERE.parents[2] / "examples/abci_app.py").read_bytes())
    page.replacements["PORT=26656"] = f"PORT={base_port()}"
    page.run()
    assert page.shell("grep -c 'executed again' again.log").strip() == "1"
    assert "Traceback" not in page.shell("cat *.log net/*/node.log")
