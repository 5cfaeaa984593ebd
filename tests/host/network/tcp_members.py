"""Members on real sockets of the loopback interface: identities, certificates, and transports that run."""

import itertools
from contextlib import asynccontextmanager

import anyio

from bftkit.admin.testnet import choose_ports
from bftkit.core.channel import CONTROL
from bftkit.host.network.addresses.book import AddressBook
from bftkit.host.network.addresses.exchange import AddressExchange
from bftkit.host.network.authenticator import Authenticator
from bftkit.host.network.connection import NetworkTuning
from bftkit.host.network.credentials import create_authority, issue, read_credentials, write_credentials
from bftkit.host.network.dialer import RedialDelays, dial
from bftkit.host.network.tcp import TcpTransport
from bftkit.host.storage.memory import MemoryStorage
from bftkit.protocol.wire.auth import SigningKey
from bftkit.protocol.wire.framing import FrameType, encode_frame
from bftkit.protocol.wire.handshake import LocalIdentity
from tests.host.network.recording_peers import Recorder

GENESIS = bytes(32)
QUICK = NetworkTuning(
    handshake_timeout_ms=60_000,
    frame_timeout_ms=60_000,
    ping_interval_ms=5_000,
    dial_timeout_ms=60_000,
)
"""Deadlines that no slow machine misses; a test that waits for one sets a shorter one."""
QUICK_REDIAL = RedialDelays(first_ms=5, longest_ms=20, head_start_ms=60_000)
"""Only the smaller name of a pair dials."""


def vote(payload=b"vote"):
    return encode_frame(FrameType.VOTE, payload)


_ports = itertools.chain.from_iterable(choose_ports(0, 16) for _ in itertools.count())


def free_address():
    """Return a loopback address that is free, and that no other test uses."""
    return f"127.0.0.1:{next(_ports)}"


class Cluster:
    """The keys, addresses and certificates of some members."""

    def __init__(self, directory, names=("n0", "n1", "n2"), *, secure=True):
        self.directory = directory
        self.secure = secure
        self.authority = create_authority("demo")
        self.keys = {name: SigningKey.generate() for name in names}
        self.members = {name: key.public_key for name, key in self.keys.items()}
        self.peers = {name: free_address() for name in names}

    def files(self, role, name, authority=None):
        """Return credentials on disk, made by this cluster's authority or another."""
        if not self.secure:
            return None
        directory = self.directory / f"{len(list(self.directory.iterdir()))}-{role}-{name}"
        write_credentials(issue(authority or self.authority, role, name), directory)
        return read_credentials(directory)

    def identity(self, name, **changes):
        """Return a hello factory of a member, with some fields changed."""
        fields = {"cluster": "demo", "role": "peer", "name": name, "nonce": b"", "genesis": GENESIS}
        fields["key"] = self.keys.get(name) or SigningKey.generate()
        fields["authorities"] = (self.authority.entry(),) if self.secure else ()
        fields.update(changes)
        return lambda: LocalIdentity(**fields)

    def addresses(self, name, peers=None, storage=None):
        """Return the address exchange of a member, with this table `[peers]`; by default it names all members."""
        book = AddressBook(GENESIS, peers=self.peers if peers is None else peers)
        own = (self.peers.get(name, ""), "")
        return AddressExchange(
            book, name, self.keys.get(name) or SigningKey.generate(), own, storage or MemoryStorage()
        )

    def transport(
        self, name, *, tuning=QUICK, credentials=None, listen=None, addresses=None, redial=QUICK_REDIAL, **changes
    ):
        """Return a member's transport."""
        return TcpTransport(
            self.identity(name, **changes),
            listen or self.peers[name],
            addresses or self.addresses(name),
            self.members,
            credentials=credentials or self.files("node", name),
            tuning=tuning,
            redial=redial,
        )


class Member:
    """A running transport, and the events of its handler."""

    def __init__(self, transport):
        self.transport = transport
        self.seen = Recorder()
        self._ended = anyio.Event()

    async def start(self, tasks):
        self.scope = await tasks.start(self._run)
        return self

    async def stop(self):
        self.scope.cancel()
        await self._ended.wait()

    def say(self, peer, payload=b"vote", priority=CONTROL):
        """Send one VOTE and flush."""
        accepted = self.transport.send(peer, priority, vote(payload))
        self.transport.flush()
        return accepted

    def reasons(self):
        """Return the reasons of all refusals."""
        return [refusal.reason for refusal in self.transport.refusals.latest()]

    async def _run(self, *, task_status):
        with anyio.CancelScope() as scope:
            async with anyio.create_task_group() as tasks:
                await tasks.start(lambda *, task_status: self.transport.run(self.seen, task_status=task_status))
                task_status.started(scope)
        self._ended.set()


@asynccontextmanager
async def running(*transports):
    """Run transports; yield their members."""
    members = [Member(transport) for transport in transports]
    async with anyio.create_task_group() as tasks:
        for member in members:
            await member.start(tasks)
        yield members
        for member in members:
            await member.stop()


async def connect_client(address, hello, members, *, expected_name=None, credentials=None, tuning=None):
    """Return a bare connection to a client port."""
    return await dial(Authenticator(hello, members, credentials=credentials, tuning=tuning), address, expected_name)
