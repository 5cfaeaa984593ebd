"""Single requests that once stopped every member."""

from contextlib import AsyncExitStack, suppress

import anyio
import msgspec
import pytest
from msgspec.structs import replace

from bftkit import BftkitError, Client, Node, encode_call
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.app.execution.requests import LAST_SEQUENCE, SignedCommands
from bftkit.batteries.dictionary import Dict
from bftkit.batteries.store import Store
from bftkit.client.admin_messages import TryChange
from bftkit.core.ids import canonical
from bftkit.protocol.reconfig.change import Change
from tests.hostile.application import Target
from tests.hostile.executor import OPENED, execute
from tests.ports import base_port


async def number_commands_from_the_last_sequence(client: Client) -> None:
    """The results exceed the session's budget, so the state records the end of the envelope."""
    await client.within(60).call(Dict.put, "long", "x" * 60_000)
    session = client._runtime._sessions.next_session(0, 0)
    session._next_sequence, session.acknowledged = 2**64 - 1, 2**64 - 2
    session.on_reply = session.close = lambda *_: []
    with suppress(BftkitError):
        await client.submit_many([encode_call(Dict.swap, "long", "", "")] * 100, timeout=1)


async def try_a_huge_share(client: Client) -> None:
    config = client._runtime._epochs.genesis.config
    members = replace(config.members[0], leader_share=2**62), *config.members[1:]
    await client.admin.ask(TryChange(Change(replace(config, epoch=1, members=members), 1)), timeout=1)


@pytest.mark.network
@pytest.mark.quick("pbft")
@pytest.mark.parametrize("engine", ["raft", "pbft", "hotstuff"])
def test_all_members_go_on_and_restart(tmp_path, engine):
    async def run(*attacks) -> None:
        async with AsyncExitStack() as stack:
            nodes = [await stack.enter_async_context(Node.open(tmp_path / f"n{at}", Store())) for at in range(4)]
            for attack in attacks:
                async with Client.open(tmp_path, as_operator=True, open_timeout_s=60) as client:
                    await attack(client)
            for node in nodes:
                await node.within(60).call(Dict.put, "sky", "blue")
                assert (await node.status()).sessions_root

    write_testnet(tmp_path, NewCluster(engine=engine, base_port=int(base_port())))
    anyio.run(run, number_commands_from_the_last_sequence, try_a_huge_share)
    anyio.run(run)


@pytest.mark.parametrize(("first", "executed"), [(LAST_SEQUENCE, 1), (LAST_SEQUENCE + 1, 0), (2**64 - 1, 0)])
def test_the_state_survives_the_last_sequences_in_a_batch_that_no_member_has_checked(first, executed):
    commands = msgspec.Raw(canonical([encode_call(Target.note, "key", "x" * 100)] * 100))
    script = [(0, OPENED[:1]), (0, [SignedCommands((1, 0), first, 100, first - 1, commands, b"")])]
    assert execute(canonical(script)).applied == executed
    assert execute(canonical([*script, (0, OPENED)])).sessions.tombstone((1, 0))


def test_a_negative_count_does_not_hide_commands_from_the_cost_of_a_batch():
    commands = msgspec.Raw(canonical([b""] * 100))
    hidden = [SignedCommands((1, 0), 1, count, 0, commands, b"") for count in (100, -99)]
    assert not execute(canonical([(0, OPENED[:1]), (0, hidden)])).applied
