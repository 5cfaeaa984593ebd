"""A client counts a member's word only under a lease for its newest known epoch."""

from pathlib import Path
from tempfile import TemporaryDirectory

import anyio
import pytest
from msgspec.structs import replace

from bftkit.app.execution.command_proof import NotProved
from bftkit.app.execution.requests import Reason, RefusalCode, Reply, SessionOpened, decode_request
from bftkit.client.admin_messages import CONFIRMATION, AdminRequest, AdminResponse, GetBlocks, GetStatus, StaleQuery
from bftkit.client.config import ClientSettings
from bftkit.client.epochs.store import EpochStore
from bftkit.client.runtime import ClientRuntime
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.ids import canonical
from bftkit.errors import ConfigurationError, MalformedMessage
from bftkit.host.clock import SystemClock
from bftkit.host.config.chain_file import ChainFile, advance_chain, read_chain
from bftkit.protocol.reconfig.lease import LEASE_MS
from bftkit.replication.replica.messages import EpochConfirmation
from tests.client.test_epoch_tracker import CRASH, history
from tests.client.test_runtime import Recorder
from tests.replication.replica.epochs.changes import SPECS, chain_from, governed, replacing
from tests.replication.replica.parts import CLIENT, DOMAIN, KEYS
from tests.virtual_time import in_virtual_time

pytestmark = pytest.mark.anyio

GENESIS = governed(spec=SPECS["trusting"])
LINKS = chain_from(GENESIS, 2)


class Rig:
    """A client that has asked four members to open a session."""

    def __init__(self, **settings) -> None:
        self.connector = Recorder()
        self.client = ClientRuntime(CLIENT, DOMAIN, CRASH, self.connector, ClientSettings(genesis=GENESIS, **settings))
        for member in range(4):
            self.client.on_up(member)
        self._opened = canonical(SessionOpened(decode_request(self.connector.last).nonce, (1, 0)))

    def nonce(self, age_ms: int = 0) -> bytes:
        return self.client._gate.lease.nonce(SystemClock().now_ms() - age_ms)

    def confirm(self, *members: int, epoch: int = 0, age_ms: int = 0) -> bool:
        for member in members:
            self.client.on_answer(member, history(epoch, nonce=self.nonce(age_ms)))
        return self.client._sessions.is_open

    def reply(self, *members: int) -> bool:
        for member in members:
            self.client.on_replies(member, [self._opened])
        return self.client._sessions.is_open


async def test_a_reply_waits_until_a_quorum_has_confirmed_the_epoch():
    rig = Rig()
    assert not rig.reply(0)
    assert not rig.confirm(0, 0, 1)
    assert rig.confirm(2)


async def test_delayed_confirmations_and_those_of_a_later_epoch_are_no_lease():
    rig = Rig()
    rig.reply(0)
    assert not rig.confirm(0, 1, 2, age_ms=LEASE_MS)
    assert not rig.confirm(0, 1, 2, epoch=1)


async def test_a_transition_drops_the_held_replies_and_ends_the_lease():
    rig = Rig()
    rig.confirm(1, 2)
    rig.reply(0, 3)
    rig.client.on_answer(1, history(1, LINKS[:1]))
    assert not rig.reply(1)
    assert not rig.confirm(0, 3, epoch=1)
    assert not rig.confirm(1, epoch=1)
    assert rig.reply(0)


async def test_a_member_in_an_earlier_epoch_does_not_count():
    rig = Rig(links=LINKS[:1])
    rig.confirm(0, 1, 2, epoch=1)
    rig.confirm(3)
    assert not rig.reply(0, 3)
    assert not rig.confirm(3, epoch=1)
    assert rig.reply(3)


async def test_one_member_relays_signed_confirmations():
    rig = Rig()
    rig.reply(0)
    rig.client._epochs._relayed[0] = 4

    def relay(signer: int, key: int) -> None:
        message = EpochConfirmation(0, rig.nonce(), signer)
        message = replace(message, signature=KEYS[key].sign(message.covered(GENESIS.domain())))
        rig.client.on_answer(0, AdminResponse(CONFIRMATION, canonical(message)))

    with pytest.raises(MalformedMessage):
        relay(1, key=0)
    for member in range(3):
        assert not rig.client._sessions.is_open
        relay(member, member)
    assert rig.client._sessions.is_open


@pytest.mark.parametrize(
    ("operation", "is_held"), [(GetBlocks(0), True), (StaleQuery(b""), False), (GetStatus(), False)]
)
async def test_only_the_status_and_stale_reads_pass_without_a_lease(operation, is_held):
    rig = Rig()
    number, query = rig.client._queries._open(operation)
    query.missing.add(0)
    rig.client.on_answer(0, AdminResponse(number, b"answer"))
    assert bool(query.responses) != is_held
    rig.confirm(0, 1, 2)
    assert query.responses


async def test_held_messages_are_bounded():
    rig = Rig()
    for _ in range(10):
        rig.client.on_replies(0, [canonical(Reply((1, 0), 1, 1, 2, (bytes(1 << 20),)))])
    assert len(rig.client._gate.held[0]) == 4


async def test_one_member_of_an_unconfirmed_epoch_cannot_close_the_client():
    client = Rig().client
    for member in range(3):
        assert not client._is_closed
        client.on_down(member, Reason(RefusalCode.REVOKED, "revoked"))
    assert client._is_closed


async def test_a_verified_epoch_is_stored():
    with TemporaryDirectory() as directory:
        store = EpochStore(path := Path(directory, "chain.json"), GENESIS, known := [], None)
        known += LINKS
        await store.save()
        assert path.exists()
        assert read_chain(path).links == LINKS


async def test_workers_that_share_a_directory_leave_the_newest_epoch(tmp_path):
    links, path = chain_from(GENESIS, 8), tmp_path / "chain.json"
    async with anyio.create_task_group() as tasks:
        for count in (3, 8, 1, 7, 2, 5):
            store = EpochStore(path, GENESIS, known := [], None)
            known += links[:count]
            tasks.start_soon(store.save)
    advance_chain(path, ChainFile(GENESIS, links[:1]))
    assert read_chain(path).links == links
    with pytest.raises(ConfigurationError, match="disagrees with the cluster"):
        advance_chain(path, ChainFile(GENESIS, replacing(GENESIS, 0)))


async def test_a_directory_that_cannot_be_written_causes_a_warning(tmp_path, caplog):
    store = EpochStore(tmp_path / "missing/client/chain.json", GENESIS, known := [], None)
    known += LINKS
    await store.save()
    assert "could not save epoch 2" in caplog.text


async def test_a_proof_of_an_earlier_epoch_is_refused_even_with_the_same_keys():
    proofs = Rig(links=LINKS).client._proofs
    proofs._require_newest_epoch(CheckpointCertificate(LINKS[1].start, None))
    with pytest.raises(NotProved, match="has reached epoch 2"):
        proofs._require_newest_epoch(CheckpointCertificate(LINKS[0].start, None))


@in_virtual_time
async def test_a_silent_member_does_not_delay_a_renewal():
    rig, asked = Rig(), []
    rig.confirm(0, 1, 2)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(rig.client._epochs.poll, lambda member, request: asked.append(member))
        await anyio.sleep(20)
        asked.clear()
        rig.client._gate.lease.enter_epoch(0, 3)
        rig.client._send_query(0, AdminRequest(1, GetBlocks(0)))
        await anyio.sleep(0.001)
        tasks.cancel_scope.cancel()
    assert asked == [0, 1, 2, 3]
