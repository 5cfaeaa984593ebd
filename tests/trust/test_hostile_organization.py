"""An attacker has every secret of one of four organizations, and controls its member.

The nodes are real and use TLS. The attacker reads only the directory of `dune`, and public data.
"""

import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import anyio
import msgspec
import pytest
from msgspec.structs import replace

from bftkit import (
    Client,
    EngineChoice,
    Member,
    Node,
    Rejected,
    Replicated,
    SigningKey,
    Table,
    caller,
    change_engine,
    change_members,
    command,
    encode_call,
    query,
    sign_transaction,
)
from bftkit.admin.backup.compact import compact_members
from bftkit.admin.backup.from_members import BackupOptions, save_backup
from bftkit.admin.member_changes import with_leader_share
from bftkit.admin.operator import Operator
from bftkit.admin.organizations.founding import assemble_genesis, create_organization, join_cluster
from bftkit.admin.testnet import AUTHORITY_DIR, NewCluster
from bftkit.app.execution.budget import bytes_for_sessions
from bftkit.app.execution.requests import (
    CloseSession,
    ReadRequest,
    RefusalCode,
    SignedCommands,
    request_statement,
    request_weight,
    sign_opening,
    sign_revocation,
)
from bftkit.cli.reconfiguration import dry_run_text, try_change
from bftkit.client.admin_messages import GetBlocks, GetStatus, PauseGoverning, StaleQuery, SubmitChange, TryChange
from bftkit.client.config import client_parts
from bftkit.client.reconfigure import prepare
from bftkit.core.authority import CertificateRole, Grant
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.ids import canonical
from bftkit.core.statement import statement_bytes
from bftkit.errors import HandshakeRefused, NotReady
from bftkit.host.clock import SystemClock
from bftkit.host.config.genesis_schema import LimitsSection
from bftkit.host.network.credentials import (
    issue,
    read_authority,
    read_credentials,
    read_operator_keys,
    write_credentials,
)
from bftkit.node.audit.throttle import KINDS
from bftkit.node.backup.server import signed_snapshot_request
from bftkit.node.frontend import client_listener
from bftkit.node.frontend.client_listener import ClientConnection
from bftkit.protocol.reconfig.change import Change, ChangeRequest
from bftkit.protocol.reconfig.commands import ProposeChange
from bftkit.protocol.wire.framing import FrameType, encode_frame
from bftkit.protocol.wire.permissions import SenderRole
from bftkit.replication.replica.inputs import OrderControlCommand, Submission, Submitted
from tests.admin.organizations.parties import NAMES
from tests.ports import base_port

pytestmark = [pytest.mark.anyio, pytest.mark.network, pytest.mark.slow]

TIMEOUT_S = 120
CAPACITY = 6
"""The number of client connections and of operator connections at each member, and of sessions for each holder."""


@pytest.fixture
def anyio_backend():
    return "asyncio"


class Diaries(Replicated):
    entries: Table[bytes, str]

    @command(open_to_all=True)
    def write(self, text: str) -> str:
        self.entries[caller()] = self.entries.get(caller(), "") + text
        return text

    @write.check
    def has_text(self, text: str) -> None:
        if not text:
            raise Rejected("the text is empty")

    @command
    def share(self, name: str, share: int) -> None:
        change_members(leader_shares={name: share})

    @command
    def admit(self, member: Member, admission: bytes) -> None:
        change_members(add=[member], admissions={member.name: admission})

    @command
    def swap(self, engine: EngineChoice) -> None:
        change_engine(engine)

    @query
    def read(self, author: bytes) -> str:
        return self.entries.get(author, "")


async def until(is_so: Callable[[], object]) -> None:
    with anyio.fail_after(TIMEOUT_S):
        while not is_so():
            await anyio.sleep(0.01)


class Attack:
    """The running cluster, a client of `acme`, and the attacker's tools."""

    def __init__(self, root: Path, nodes: list[Node], victim: Client, stack: AsyncExitStack, tasks: Any) -> None:
        self.root, self.victim, self.calls = root, victim, victim.within(TIMEOUT_S)
        self._stack, self.tasks = stack, tasks
        *self.honest, self.member = (node.runtime for node in nodes)
        self.executor, self.genesis = self.honest[0].apply_loop.executor, self.member.settings.genesis
        self.authority = read_authority(root / "dune" / AUTHORITY_DIR)
        (self.operator,) = read_operator_keys(root / "dune")
        self.key = SigningKey.generate()
        # A member trusts its own batches. This one verifies them like its peers, so that its state stays useful.
        own: Any = self.member.apply_loop.executor
        execute = own.execute
        own.execute = lambda *batch, is_verified: execute(*batch)

    async def stop_member(self) -> None:
        self.member.stop()
        await self.member.ended.wait()

    async def client_of(self, organization: str) -> Client:
        return await self._stack.enter_async_context(Client.open(self.root / organization, open_timeout_s=TIMEOUT_S))

    def grant(self, **fields: Any) -> Grant:
        """Sign a grant for the attacker's key under a new name, or with any other `fields`."""
        grant = issue(self.authority, "client", secrets.token_hex(8)).grant
        grant = replace(grant, public_key=self.key.public_key, **fields)
        return replace(grant, signature=self.authority.key.sign(grant.statement("trade")))

    def opening(self, grant: Grant | None) -> Any:
        now_ms = int(1_000 * SystemClock().wall_time().timestamp())
        return sign_opening(
            self.executor.domain, self.key, secrets.token_bytes(16), grant and (grant, self.key), now_ms
        )

    def signed(self, request: Any) -> Any:
        return replace(request, signature=self.key.sign(request_statement(self.executor.domain, request)))

    def envelope(self, session: Any, sequence: int, data: bytes) -> Any:
        return self.signed(SignedCommands(session, sequence, 1, 0, msgspec.Raw(canonical([data])), b""))

    async def order(self, *requests: Any) -> None:
        """Make the attacker's member order requests unchecked, and wait until the other members have executed them."""
        submissions = tuple(
            Submission(0, secrets.token_bytes(8), canonical(each), 1, weight=request_weight(each)) for each in requests
        )
        replica, before = self.member.replica, self.member.replica.commits.height
        self.member.driver.handle(Submitted(0, submissions))
        await until(lambda: replica.commits.height > before and not replica.mempool.known_requests)
        await until(lambda: all(each.apply_loop.executor.height >= replica.commits.height for each in self.honest))

    async def connect(self, member: int, role: CertificateRole, authority: str = "dune") -> Any:
        """Connect to a member with a certificate for a new name."""
        dial = client_parts(self.root / "dune", as_operator=role == "admin")["connector"].dial
        name = secrets.token_hex(8)
        (directory := self.root / name).mkdir()
        write_credentials(issue(replace(self.authority, name=authority), role, name), directory)
        files = read_credentials(directory)
        identity = replace(dial.identity, name=name, certificate_digest=files.digest)
        return await self.dial(replace(dial, identity=identity, credentials=files), member)

    async def dial(self, dial: Any, member: int) -> Any:
        """Connect to a member, and wait until it has admitted or refused the connection."""
        connection, greetings = await dial(self.genesis.config.members[member]), list[Any]()
        self.tasks.start_soon(connection.run, lambda frames: None, greetings.append)
        await until(lambda: greetings or connection.reason)
        return connection


@asynccontextmanager
async def attacked(engine: str = "pbft", *, governs: bool = False) -> AsyncIterator[Attack]:
    async with AsyncExitStack() as stack:
        root, port = Path(stack.enter_context(TemporaryDirectory())), int(base_port())
        files = [
            create_organization(root / name, "trade", {f"{name}-1": f"127.0.0.1:{port + 2 * index}"})
            for index, name in enumerate(NAMES)
        ]
        limits = LimitsSection(authority_bytes=bytes_for_sessions(CAPACITY), checkpoint_interval=8)
        plan = NewCluster(engine=engine, application=f"{__name__}:Diaries", limits=limits, application_governs=governs)
        founded, nodes = assemble_genesis(files, root / "genesis.toml", plan), []
        stack.enter_context(
            patch.multiple(client_listener, client_limit=lambda most: CAPACITY, MAX_OPERATOR_CONNECTIONS=CAPACITY // 2)
        )
        for name in NAMES:
            join_cluster(root / name, root / "genesis.toml", founded.fingerprint)
            nodes.append(await stack.enter_async_context(Node.open(root / name / f"{name}-1", Diaries())))
        await until(lambda: all(sum(node.runtime.replica.peers.connected) == 3 for node in nodes))
        victim = await stack.enter_async_context(Client.open(root / "acme", open_timeout_s=TIMEOUT_S))
        await until(lambda: len(victim.admin.connected_names()) == 4)
        tasks, failure = await stack.enter_async_context(anyio.create_task_group()), None
        stack.callback(tasks.cancel_scope.cancel)
        try:
            yield Attack(root, nodes, victim, stack, tasks)
        except (AssertionError, pytest.fail.Exception) as error:  # the task group would wrap it
            failure = error
    if failure is not None:
        raise failure


async def test_it_cannot_change_the_group():
    async with attacked() as attack:
        genesis, admin = attack.genesis, (await attack.client_of("dune")).admin
        change, keys = Change(with_leader_share(genesis.config, "dune-1", 8), 10**6), genesis.config.operators.keys
        signature = attack.operator.sign(statement_bytes(genesis.domain(), change.statement()))
        for signers in ([keys.index(attack.operator.public_key)], range(4)):
            certificate = QuorumCertificate.of(change.statement(), dict.fromkeys(signers, signature), 4)
            proposal = ProposeChange(0, ChangeRequest(change, certificate))
            answers = await admin.ask(SubmitChange(proposal), timeout=TIMEOUT_S, expected=admin.names)
            assert all(each.refusal and not each.refusal.is_temporary for each in answers.values())
            for node in attack.honest:
                node.member.ingress.last_rejection = ""
            attack.member.driver.handle(OrderControlCommand(0, proposal))
            await until(
                lambda: all(each.member.ingress.last_rejection or each.settings.epoch for each in attack.honest)
            )
            assert await attack.calls.call(Diaries.write, "a") == "a"
            assert [(each.settings.epoch, each.changes.phase()) for each in attack.honest] == [(0, None)] * 3
        # The other three need neither its operator nor its member.
        others = [key for name in NAMES[:3] for key in read_operator_keys(attack.root / name)]
        attack.honest[0].changes.order(prepare(genesis, replace(change, allow_missing=True), others))
        await until(lambda: all(each.settings.epoch for each in attack.honest))


async def test_it_cannot_act_in_the_name_of_another():
    async with attacked("hotstuff") as attack:
        receipt = await attack.victim.submit(encode_call(Diaries.write, "mine"), timeout=TIMEOUT_S)
        await attack.order(own := attack.opening(attack.grant()))
        sessions, victim = attack.executor.sessions, attack.victim.public_key
        session, count = sessions.get(receipt.command_id[0]), len(sessions)
        # Every member sees this grant in the victim's certificate.
        seen = client_parts(attack.root / "acme")["connector"].dial.credentials.grant
        for grant in (None, seen, attack.grant(authority="acme"), attack.grant(authority="acme", issuer=seen.issuer)):
            await attack.order(attack.opening(grant))
            assert len(sessions) == count
        for grant in (seen, replace(seen, issuer=attack.authority.key.public_key)):
            await attack.order(
                sign_revocation(attack.executor.domain, attack.key, bytes(16), grant, attack.authority.key)
            )
        await attack.order(attack.signed(CloseSession(victim, session.nonce, b"")))
        await attack.order(attack.envelope(session.id, 2, encode_call(Diaries.write, "forged")))
        assert sessions.owner_of(session.id) == victim
        assert await attack.calls.call(Diaries.read, victim) == "mine"

        # As a relay, it alters a user's transaction, and repeats the genuine one.
        user, relay = SigningKey.generate(), sessions.find(own.public_key, own.nonce).id
        genuine = sign_transaction(user, attack.victim.cluster_id, Diaries.write, {"text": "once"}).encode()
        for sequence, data in enumerate((genuine.replace(b'"once"', b'"evil"'), genuine, genuine), 1):
            await attack.order(attack.envelope(relay, sequence, data))
        assert await attack.calls.call(Diaries.read, user.public_key) == "once"

        with pytest.raises(HandshakeRefused):
            await attack.connect(0, "admin", authority="acme")


async def test_it_cannot_make_a_client_accept_a_false_answer():
    def send(connection: ClientConnection, buffers: Any) -> bool:
        if not any(b"truth" in bytes(each) for each in buffers):
            return send_now(connection, buffers)
        if connection not in attack.member.member.requests._clients:
            attack.tasks.start_soon(send_later, connection, buffers)
            return True
        has_lied.set()
        return send_now(connection, [bytes(each).replace(b"truth", b"false") for each in buffers] * 4)

    async def send_later(connection: ClientConnection, buffers: Any) -> None:
        await has_lied.wait()
        await anyio.sleep(0.05)
        send_now(connection, buffers)

    send_now, text = ClientConnection.send, "." * 2_000 + "truth"
    async with attacked() as attack:
        with patch.object(ClientConnection, "send", send):
            for call in ((Diaries.write, text), (Diaries.read, attack.victim.public_key)):
                has_lied = anyio.Event()
                assert await attack.calls.call(*call) == text
                assert has_lied.is_set()


async def test_it_cannot_lock_out_the_clients_or_operators_of_others():
    async with attacked() as attack:
        receipt = await attack.victim.submit(encode_call(Diaries.write, "a"), timeout=TIMEOUT_S)
        await attack.order(*(attack.opening(attack.grant()) for _ in range(10 * CAPACITY)))
        assert CAPACITY < len(attack.executor.sessions) < 10 * CAPACITY
        assert attack.executor.sessions.owner_of(receipt.command_id[0]) == attack.victim.public_key
        roles: tuple[CertificateRole, ...] = ("client", "admin")
        for member, role in ((member, role) for member in range(4) for role in roles):
            flood = [await attack.connect(member, role) for _ in range(CAPACITY + 1)]
            assert (flood[0].reason, "more than" in str(flood[-1].reason)) == (None, True)
            dial = client_parts(attack.root / "bolt", as_operator=role == "admin")["connector"].dial
            assert (await attack.dial(dial, member)).reason is None
        assert await (await attack.client_of("cora")).within(TIMEOUT_S).call(Diaries.write, "b") == "b"
        later = await attack.victim.submit(encode_call(Diaries.write, "c"), timeout=TIMEOUT_S)
        assert later.command_id[0] == receipt.command_id[0]


async def test_its_operator_cannot_harm_the_nodes_of_others():
    async def refusal(client: Client, operation: Any) -> str:
        answers = await client.admin.ask_until(["acme-1"], operation, anyio.current_time() + TIMEOUT_S)
        return str(answers["acme-1"].refusal)

    async with attacked() as attack, AsyncExitStack() as stack:
        client, node, options = await attack.client_of("dune"), attack.honest[0], BackupOptions(timeout_s=TIMEOUT_S)
        request = signed_snapshot_request(attack.genesis, client.public_key, attack.operator)
        await attack.order(attack.opening(attack.grant()))
        for fields in ({"compacts": True}, {}, {"chunk": 0}):
            assert "own organization" in await refusal(client, replace(request, height=1, **fields))
        assert node.replica.commits._wanted_height == 0
        with patch.object(node.audit._writer, "put") as recorded:
            for height in range(2 * KINDS):
                await refusal(client, replace(request, height=height, chunk=0))
        assert recorded.call_count <= KINDS

        # With its operator's certificate, it gets no work done but the status and the delivery of signed requests.
        opened = Client.open(attack.root / "dune", as_operator=True, sessions=0, open_timeout_s=TIMEOUT_S)
        foreign = await stack.enter_async_context(opened)
        change = Change(with_leader_share(attack.genesis.config, "dune-1", 2), 10**6)
        for operation in (TryChange(change), PauseGoverning(1), request, StaleQuery(b""), GetBlocks(0)):
            assert "an operator of another organization may not" in await refusal(foreign, operation)
        assert await refusal(foreign, GetStatus()) == "None"
        assert await foreign.admin.barrier(timeout=TIMEOUT_S) > 0
        connection, before = await attack.connect(0, "admin"), node.member.requests.refusals[RefusalCode.INVALID]
        read = attack.signed(ReadRequest(attack.key.public_key, bytes(16), b"query", b""))
        with patch("bftkit.replication.member.requests.denial", return_value="denied") as denied:
            connection.send(encode_frame(FrameType.REQUEST, canonical(read)))
            await until(lambda: node.member.requests.refusals[RefusalCode.INVALID] > before)
        denied.assert_called_once_with(SenderRole.FOREIGN_OPERATOR, "ReadRequest")

        async with Operator.open(attack.root / "dune", timeout=TIMEOUT_S) as operator:
            with patch("bftkit.node.reconfig.dry_run._time_roots", return_value=0) as measured:
                lines = dry_run_text(await try_change(operator, change, None)).splitlines()
        assert [call.args[0] for call in measured.call_args_list] == [attack.member.apply_loop.executor]
        assert lines[0] == "acme-1: not tried, because it belongs to another organization"
        assert lines[3].startswith("dune-1: pbft")
        assert lines[-1].endswith("if the members of the other organizations are ready too")

        # Without its own member, it learns at once that the others will not serve it.
        await attack.stop_member()
        with pytest.raises(NotReady, match=r"only the members of your own organization .* dune-1: "):
            await save_backup(attack.root / "dune", attack.root / "backup", BackupOptions(timeout_s=TIMEOUT_S))
        async with Operator.open(attack.root / "dune", timeout=TIMEOUT_S) as operator:
            tried = await try_change(operator, replace(change, allow_missing=True), None)
        assert "no member has tried" in dry_run_text(tried)

        # An honest organization still saves a backup, and compacts its own member.
        await save_backup(attack.root / "acme", attack.root / "backup", options)
        assert (await compact_members(attack.root / "acme", options, print))[1] == ["bolt-1", "cora-1", "dune-1"]
        assert [each.replica.log_budget._unwanted > 0 for each in attack.honest] == [True, False, False]
