"""Which outputs wait for the disk."""

import threading
from random import Random

import pytest

from bftkit import SigningKey
from bftkit.chain import Genesis
from bftkit.chain.protocol.block import PIECE_BYTES
from bftkit.chain.protocol.messages import CODEC, Proposal, Status
from bftkit.testing.faults.disk import SimulatedDisk
from tests.chain.test_operation import add
from tests.chain.test_validator import KEY, NoPeers, Notary, alone

pytestmark = pytest.mark.anyio

PEER = SigningKey(b"p" * 32).public_key


class SilentPeer(NoPeers):
    def __init__(self) -> None:
        self.kinds, self.has_proposal = set(), threading.Event()

    async def send(self, peer, data):
        self.kinds.add(type(CODEC.decode(data)))
        if Proposal in self.kinds:
            self.has_proposal.set()


async def test_only_a_long_proposal_is_sent_while_it_is_written():
    disk, notary, transport, early = SimulatedDisk(Random(0)), Notary(), SilentPeer(), []

    def hold(operation, path):
        if operation == "sync" and "payloads/" in path:
            transport.has_proposal.wait(60)
            early.append(transport.kinds - {Status})

    disk.before = hold
    async with alone(notary, disk, transport, genesis=Genesis("early", {KEY.public_key: 99, PEER: 1})) as validator:
        await add(validator, notary, b"short")
        transport.kinds.clear()
        transport.has_proposal.clear()
        await add(validator, notary, bytes(PIECE_BYTES))
    assert early == [{Proposal}]
