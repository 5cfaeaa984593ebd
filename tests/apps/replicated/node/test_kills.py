"""Real processes with disks and TLS lose and repeat no command when they are killed."""

import json
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest

from tests.house.sources import ROOT
from tests.ports import base_port

PROGRAM = """
import itertools, json, os, sys, anyio
from bftkit import Node, ValidatorConfig
from tests.apps.replicated.node.parts import KEYS, Diary, Group

async def main(directory, index, port):
    addresses = [f"127.0.0.1:{port + each}" for each in range(4)]
    config = ValidatorConfig(Group().genesis, directory, listen=addresses.pop(index), seeds=addresses, workers=0)
    async with Node(config, KEYS[index], Diary()) as node, anyio.create_task_group() as tasks:
        async def write():
            for number in itertools.count():
                text = f"{os.getpid()}/{number}"
                place = await node.within(200).call(Diary.write, text)
                print(json.dumps([text, place, await node.within(200).call(Diary.read)]), flush=True)

        tasks.start_soon(write)
        await anyio.to_thread.run_sync(sys.stdin.read)
        tasks.cancel_scope.cancel()

anyio.run(main, sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
"""


@pytest.mark.processes
def test_acknowledged_commands_keep_their_places_when_one_node_and_all_nodes_are_killed(tmp_path):
    port, nodes, outputs = base_port(), {}, []

    def answers_in(output):
        return [json.loads(line) for line in output.read_text().splitlines(keepends=True) if line.endswith("\n")]

    with ExitStack() as stack:
        for restarted in (range(4), [1], range(4)):
            for index in restarted if nodes else ():
                nodes[index].kill()
                nodes[index].wait()
            for index in restarted:
                command = [sys.executable, "-c", PROGRAM, str(tmp_path / str(index)), str(index), str(port)]
                outputs.append(tmp_path / f"{len(outputs)}.jsonl")
                with outputs[-1].open("w") as file:
                    process = subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=file)
                nodes[index] = stack.enter_context(process)
                stack.callback(process.kill)
            while any(len(answers_in(output)) < 2 for output in outputs):
                assert [node.poll() for node in nodes.values()] == [None] * 4
                time.sleep(0.1)
    answers = [answer for output in outputs for answer in answers_in(output)]
    longest = max((entries for _, _, entries in answers), key=len)
    assert len(set(longest)) == len(longest)
    for text, place, entries in answers:
        assert entries[place - 1] == text
        assert entries == longest[: len(entries)]
