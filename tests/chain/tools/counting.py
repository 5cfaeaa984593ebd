"""A small application with snapshots, and nodes with real directories in one event loop."""

import io
from contextlib import asynccontextmanager
from hashlib import sha256

import anyio

from bftkit.chain import DeferredExecution, Executed, Genesis, MemoryNetwork, Validator, ValidatorConfig
from bftkit.errors import single_error
from tests.chain.parts import public_key, signing_key


class Counting:
    """Appends each payload to its state, and keeps a snapshot at every fourth height."""

    def __init__(self, *, prunes=False, powers=None):
        self.height, self.data, self.snapshots, self.wanted = 0, b"", {}, 0
        self._prunes, self._powers = prunes, powers or {}

    def tip(self):
        return self.height

    def propose(self, context):
        return b"<%d>" % context.height if context.height <= self.wanted else None

    def validate(self, block, pending):
        return True

    def _result(self, height, data):
        retained = max(self.snapshots, default=0) * self._prunes
        return Executed(height, sha256(data).digest(), retain_height=retained, validators=self._powers.get(height))

    def execute(self, block):
        return self._result(block.height, self.data + block.payload)

    def commit(self, block, certificate):
        self.height, self.data = block.height, self.data + block.payload
        if not self.height % 4:
            self.snapshots[self.height] = self.data

    def export(self, highest):
        height = max((each for each in self.snapshots if each <= highest), default=None)
        return height and (height, io.BytesIO(self.snapshots[height]))

    def restore(self, height, file):
        self.height, self.data = height, file.read()
        return self._result(height, self.data)


class Finalizing(Counting):
    """The same, for `DeferredExecution`."""

    def tip(self):
        return self._result(self.height, self.data) if self.height else Executed(0)

    def finalize(self, block, certificate):
        self.commit(block, certificate)
        return self._result(self.height, self.data)


class Nodes:
    """Nodes that are numbered from 1."""

    def __init__(self, root, count, tasks, **rules):
        self.root, self._tasks, self._network = root, tasks, MemoryNetwork()
        self.genesis = Genesis("counting", {public_key(each + 1): 1 for each in range(count)}, **rules)
        self.validators, self.applications, self._stops = {}, {}, {}
        self.signed = {}
        """What each node's key has signed since its last start."""

    def config(self, number, name=""):
        return ValidatorConfig(self.genesis, self.root / (name or f"n{number}"), leader_timeout_ms=400, workers=0)

    @asynccontextmanager
    async def opened(self, number, application, name=""):
        signed = self.signed[number] = []

        class Key:
            public_key = signing_key(number).public_key

            def sign(self, data):
                signed.append(data)
                return signing_key(number).sign(data)

        served = DeferredExecution(application) if isinstance(application, Finalizing) else application
        transport = self._network.connect(public_key(number))
        try:
            async with Validator(self.config(number, name), Key(), served, transport=transport) as validator:
                yield validator
        finally:
            transport.close()

    async def start(self, number, application, name=""):
        async def run(*, task_status):
            stop, stopped = self._stops[number] = anyio.Event(), anyio.Event()
            async with self.opened(number, application, name) as self.validators[number]:
                self.applications[number] = application
                task_status.started()
                await stop.wait()
            stopped.set()

        await self._tasks.start(run)

    async def stop(self, *numbers):
        for number in numbers or list(self.validators):
            self._stops[number][0].set()
            await self._stops[number][1].wait()
            del self.validators[number]

    async def grow(self, height):
        for number, validator in self.validators.items():
            self.applications[number].wanted = height
            validator.wake()
        for validator in self.validators.values():
            await validator.wait_for_height(height)

    async def save(self, number, name="backup", **options):
        path = self.root / name
        path.write_bytes(b"".join([each async for each in self.validators[number].backup(**options)]))
        return path


@asynccontextmanager
async def running(root, applications, **rules):
    with single_error(), anyio.fail_after(120):
        async with anyio.create_task_group() as tasks:
            nodes = Nodes(root, len(applications), tasks, **rules)
            for number, application in enumerate(applications, 1):
                await nodes.start(number, application)
            yield nodes
            await nodes.stop()


async def until(condition):
    while not condition():
        await anyio.sleep(0.01)
