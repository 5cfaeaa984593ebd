"""`Cluster.signed_by`: a test calls as the clients that it chooses."""

import pytest

from bftkit import Cluster, NotReady, Rejected, Replicated, SigningKey, caller, command, genesis, query

pytestmark = pytest.mark.anyio


class Safe(Replicated):
    owner: bytes = b""

    @genesis
    def start(self, owner: bytes) -> None:
        self.owner = owner

    @command
    def hand_over(self, to: bytes) -> bytes:
        self.owner = to
        return caller()

    @hand_over.check
    def is_owner(self, to: bytes) -> None:
        if caller() != self.owner:
            raise Rejected("not the owner")

    @query
    def whose(self) -> bytes:
        return self.owner


async def test_a_key_is_the_caller_in_commands_and_checks_also_after_its_node_has_stopped():
    ann_key, bob_key = SigningKey.generate(), SigningKey.generate()
    async with Cluster.in_memory(4, Safe, genesis_arguments={"owner": ann_key.public_key}) as cluster:
        ann, bob = (cluster.signed_by(key).within(60) for key in (ann_key, bob_key))
        for other in (bob, cluster.within(60)):
            with pytest.raises(Rejected, match="not the owner"):
                await other.call(Safe.hand_over, bob_key.public_key)
        assert await ann.call(Safe.hand_over, bob_key.public_key) == ann_key.public_key
        await cluster.stop("n0")
        assert await bob.call(Safe.hand_over, ann_key.public_key) == bob_key.public_key
        assert await bob.call(Safe.whose) == ann_key.public_key
    with pytest.raises(NotReady, match="not running"):
        await ann.call(Safe.hand_over, b"")
