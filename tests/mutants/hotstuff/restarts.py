"""What is remembered across restarts, broken on purpose."""

from typing import Any

import msgspec

from bftkit.core.block import VOTE_KIND, ChainedBlock
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import EMPTY_CHECKPOINT, CheckpointCertificate
from bftkit.core.engine import EngineContext
from bftkit.core.epoch import EngineLimits
from bftkit.core.inputs import Received
from bftkit.core.membership import Member, Membership
from bftkit.core.outputs import Broadcast, ForwardBatches
from bftkit.core.quorum import FaultModel
from bftkit.core.statement import Statement
from bftkit.testing.engines.group import EngineGroup
from bftkit_hotstuff import checkpointing, pacemaker as synchronizer, recovery as restart
from bftkit_hotstuff.config import HotStuffOptions
from bftkit_hotstuff.messages import GENESIS_QC, TimedOutRound, Timeout, TimeoutCertificate, TimeoutVote, Voted
from tests.mutants.hotstuff.schedules import THREE_CHAIN, UnderLoad, rough
from tests.mutants.runner import DirectCheck, Mutant, doing_nothing
from tests.mutants.schedules import CRASHES, Schedules


def _forgets_its_vote(original: Any) -> Any:
    def restore(context: Any, checkpoint: Any, records: Any) -> Any:
        state = original(context, checkpoint, records)
        state.voted_round, state.voted_block, state.timed_out, state.proposal = 0, b"", None, None
        return state

    return restore


def _overlooks_what_it_gave_up(original: Any) -> Any:
    def restore(context: Any, checkpoint: Any, records: Any) -> Any:
        return original(context, checkpoint, [record for record in records if not isinstance(record, TimedOutRound)])

    return restore


def _unlocked(original: Any) -> Any:
    def restore(context: Any, checkpoint: Any, records: Any) -> Any:
        state = original(context, checkpoint, records)
        state.lock = None
        return state

    return restore


def _without_blocks(original: Any) -> Any:
    def snapshot(state: Any) -> Any:
        made = original(state)
        return type(made)(*[() if name == "blocks" else getattr(made, name) for name in made.__struct_fields__])

    return snapshot


def _without_what_came_with_it(original: Any) -> Any:
    def snapshot(state: Any) -> Any:
        return msgspec.structs.replace(original(state), voted_tc=None)

    return snapshot


def _the_reason_survives() -> str | None:
    """A leader that says its block again says why the round has begun, also behind a checkpoint's record."""
    members = Membership(tuple(Member(f"n{who}", bytes([who + 1]) * 32) for who in range(4)), FaultModel.BYZANTINE)
    context = EngineContext(3, members, HotStuffOptions(), EngineLimits())
    start = CheckpointCertificate(EMPTY_CHECKPOINT, None)
    tc = TimeoutCertificate(2, tuple(TimeoutVote(who, 0, bytes(64)) for who in range(3)), GENESIS_QC)
    voted = Voted(ChainedBlock(3, 1, 3, (), GENESIS_QC), tc, None, None)
    state = restart.restore(context, start, [voted])
    qc = QuorumCertificate(Statement(VOTE_KIND, 2, 0, bytes(32)), b"\x07", ())
    synchronizer.take_qc(state, qc, [])
    again = restart.restore(context, start, [checkpointing.snapshot(state)]).proposal
    said = again.proposal if again is not None else None
    return None if said is not None and said.tc == tc else "it does not"


def _silent_once_given_up(original: Any) -> Any:
    def count_timeouts(state: Any, out: list[Any]) -> None:
        state.timeout_sent_for = state.round
        original(state, out)

    return count_timeouts


def with_a_crash_before_a_timeout_is_sent(group: EngineGroup) -> str | None:
    """Crash the leader, and a member without batches just as it times out. The others need its TIMEOUT afterwards."""
    member = group.instances[3]

    def deliverable(sender: int, receiver: int, what: object) -> bool:
        is_lost = sender == 3 and member.life == life and isinstance(what, Timeout)
        return not is_lost and (receiver != 3 or not isinstance(what, ForwardBatches))

    def crash_at_timeout(instance: Any, event: Any, out: list[Any]) -> None:
        if instance is member and any(isinstance(one, Broadcast) and isinstance(one.message, Timeout) for one in out):
            group.crash(3)

    life, group.deliverable, group.on_step = member.life, deliverable, crash_at_timeout
    group.crash(1)
    group.submit("a", 0, (0, 2))
    group.run(5_000)
    group.on_step = None
    group.restart(3)
    group.run(20_000)
    return None if group.instances[0].log else "the batch is not committed"


def _what_was_given_up_is_said() -> str | None:
    """A replica that gave a round up before it crashed says so when f + 1 others do."""
    members = Membership(tuple(Member(f"n{who}", bytes([who + 1]) * 32) for who in range(7)), FaultModel.BYZANTINE)
    context = EngineContext(0, members, HotStuffOptions(), EngineLimits())
    record = TimedOutRound(1, GENESIS_QC, None, None)
    state = restart.restore(context, CheckpointCertificate(EMPTY_CHECKPOINT, None), [record])
    out: list[Any] = []
    for who in (1, 2, 3):
        out += synchronizer.on_timeout(state, Received(0, who, Timeout(1, GENESIS_QC, None, bytes(64))))
    said = [one for one in out if isinstance(one, Broadcast) and isinstance(one.message, Timeout)]
    return None if said else "it says nothing"


MUTANTS = (
    Mutant(
        "hotstuff: the record that replaces all others is not read",
        "A replica that restarts after a checkpoint has lost the block that the next ones build on.",
        "bftkit_hotstuff.recovery:_replay_snapshot",
        doing_nothing,
        (Schedules("hotstuff", CRASHES),),
    ),
    Mutant(
        "hotstuff: the last vote is forgotten",
        "A replica that restarts may vote again in the rounds that it has voted in or given up.",
        "bftkit_hotstuff.recovery:restore",
        _forgets_its_vote,
        (rough(),),
    ),
    Mutant(
        "hotstuff: what was given up is forgotten",
        "A replica that restarts may vote in a round after its TIMEOUT (Jolteon Fig. 2, Timeout).",
        "bftkit_hotstuff.recovery:restore",
        _overlooks_what_it_gave_up,
        (rough(),),
    ),
    Mutant(
        "hotstuff: the lock is forgotten",
        "A replica that restarts is locked on nothing (HotStuff Algorithm 5).",
        "bftkit_hotstuff.recovery:restore",
        _unlocked,
        (rough(options=THREE_CHAIN),),
    ),
    Mutant(
        "hotstuff: the newest certificate is forgotten",
        "A replica that restarts knows no QC, and gives up rounds as if it had never seen one.",
        "bftkit_hotstuff.recovery:_learn",
        doing_nothing,
        (rough(),),
    ),
    Mutant(
        "hotstuff: blocks are not in the snapshot",
        "The record that replaces all others names no blocks above the checkpoint.",
        "bftkit_hotstuff.checkpointing:snapshot",
        _without_blocks,
        (Schedules("hotstuff", CRASHES),),
    ),
    Mutant(
        "hotstuff: a block is said again without its reason",
        "The record that replaces all others leaves out the timeout certificate that came with the last block.",
        "bftkit_hotstuff.checkpointing:snapshot",
        _without_what_came_with_it,
        (DirectCheck(_the_reason_survives),),
    ),
    Mutant(
        "hotstuff: silent about a round given up before a crash",
        "A recorded TIMEOUT that was never sent is not sent with the others' either.",
        "bftkit_hotstuff.pacemaker:count_timeouts",
        _silent_once_given_up,
        (UnderLoad(with_a_crash_before_a_timeout_is_sent), DirectCheck(_what_was_given_up_is_said)),
    ),
)
"""All of them."""
