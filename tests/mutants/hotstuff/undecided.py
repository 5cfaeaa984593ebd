"""What long phases without a decision must not do permanently, broken on purpose."""

from typing import Any

from bftkit.core.block import MAX_LINKS, VOTE_KIND, ChainedBlock
from bftkit.core.block_tree import MAX_SIDE_BLOCKS, BlockTree
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import EMPTY_CHECKPOINT, CheckpointCertificate
from bftkit.core.engine import EngineContext
from bftkit.core.epoch import EngineLimits
from bftkit.core.membership import Member, Membership
from bftkit.core.quorum import FaultModel
from bftkit.core.statement import Statement
from bftkit.testing.engines.group import EngineGroup
from bftkit_hotstuff import block_sync as fetching
from bftkit_hotstuff.config import HotStuffOptions
from bftkit_hotstuff.messages import GENESIS_QC, Proposal
from bftkit_hotstuff.state import BLOCKS_PER_DOUBLING, State, initial_state
from bftkit_hotstuff.voting import may_vote
from tests.mutants.hotstuff.schedules import UnderLoad
from tests.mutants.runner import DirectCheck, Mutant, fails, rewriting
from tests.plugins.hotstuff import test_voting


def _certify(block: ChainedBlock) -> QuorumCertificate:
    """Make a certificate with signatures that are not verified."""
    statement = Statement(VOTE_KIND, block.round, 0, block.header().id)
    return QuorumCertificate.of(statement, {signer: bytes(64) for signer in range(3)}, 4)


def _grown(length: int) -> tuple[State, ChainedBlock]:
    """Make the state of a replica above which so many blocks are certified, two rounds apart; and one more block."""
    members = Membership(tuple(Member(f"n{who}", bytes([who + 1]) * 32) for who in range(4)), FaultModel.BYZANTINE)
    context = EngineContext(1, members, HotStuffOptions(), EngineLimits(checkpoint_interval=1))
    state = initial_state(context, CheckpointCertificate(EMPTY_CHECKPOINT, None))
    for height in range(1, length + 1):
        state.tree.add(ChainedBlock(2 * height - 1, height, 0, (), state.high_qc))
        state.high_qc = _certify(ChainedBlock(2 * height - 1, height, 0, (), state.high_qc))
    state.round = 2 * length
    return state, ChainedBlock(2 * length, length + 1, 0, (), state.high_qc)


def _by_height_alone(original: Any) -> Any:
    def is_in_reach(state: Any, block: Any, out: list[Any]) -> bool:
        return bool(block.height <= state.committed + 4 and original(state, block, out))

    return is_in_reach


def _what_stands_on_blocks_that_are_here_is_near() -> str | None:
    """A block whose parent is here is taken, however high above what is committed it is."""
    state, block = _grown(40)
    return None if fetching.is_in_reach(state, block, []) else "it is refused"


def _the_oldest_first(original: Any) -> Any:
    def shrink(self: Any, certified: bytes, proposed: bytes = b"") -> None:
        oldest = sorted(self._open.values(), key=lambda node: node.round)
        for node in oldest[: max(0, len(oldest) - MAX_SIDE_BLOCKS)]:
            del self.nodes[node.id]
            del self._open[node.id]

    return shrink


def _the_newest_branch_is_not_cut() -> str | None:
    """After any pruning, the branch of the newest certificate still extends the committed one."""
    tree, justify = BlockTree(0), GENESIS_QC
    for height in range(1, 11):
        block = ChainedBlock(2 * height, height, 0, (), justify)
        tree.add(block)
        justify = _certify(block)
    for number in range(30, 40 + MAX_SIDE_BLOCKS):
        tree.add(ChainedBlock(number, 1, 0, (), GENESIS_QC))
    tree.shrink(justify.statement.content)
    return None if tree.undecided(justify.statement.content) == 10 else "it does not"


def _without_limit(original: Any) -> Any:
    return property(lambda self: self.tree.committed + 10 * MAX_LINKS)


def _proofs_reach_down() -> str | None:
    """No block is voted for from which the proof of a decision would be longer than others take."""
    for length, expected in ((MAX_LINKS - 1, True), (MAX_LINKS, False)):
        state, block = _grown(length)
        if may_vote(state, state.tree.add(block)) is not expected:
            return f"a block on {length} undecided ones gets {'no' if expected else 'a'} vote"
    return None


def _evenly(original: Any) -> Any:
    return lambda self, block: 0


def without_successive_rounds(group: EngineGroup) -> str | None:
    """Lose every other proposal, so that blocks are certified and none is committed. They must pile up ever slower."""
    tree = group.instances[0].engine.state.tree
    group.deliverable = lambda sender, receiver, what: not isinstance(what, Proposal) or what.round % 2 == 1
    group.submit("a", 0, (0, 1, 2, 3))
    group.run(300_000)
    first = tree.uncommitted
    group.run(300_000)
    more = tree.uncommitted - first
    return None if more <= 0.7 * first else f"{first} blocks pile up in five minutes, and {more} in the next five"


def _patience_grows_with_the_branch() -> str | None:
    """The more blocks wait for a decision, the longer each round may take: so their number grows ever more slowly."""
    (short, _), (long, _) = _grown(1), _grown(2 * BLOCKS_PER_DOUBLING)
    return None if long.timeout_ms == 4 * short.timeout_ms else "it does not"


MUTANTS = (
    Mutant(
        "hotstuff: heights are limited though nothing is decided",
        "A block high above what is committed is refused though its parent is here.",
        "bftkit_hotstuff.block_sync:is_in_reach",
        _by_height_alone,
        (DirectCheck(_what_stands_on_blocks_that_are_here_is_near),),
    ),
    Mutant(
        "hotstuff: the newest branch is cut",
        "Where too many blocks are not decided, the oldest go, also those that everything new stands on.",
        "bftkit.core.block_tree:BlockTree.shrink",
        _the_oldest_first,
        (DirectCheck(_the_newest_branch_is_not_cut),),
    ),
    Mutant(
        "hotstuff: blocks rise beyond the reach of proofs",
        "Empty blocks are voted for however far above what is committed.",
        "bftkit_hotstuff.state:State.branch_limit",
        _without_limit,
        (DirectCheck(_proofs_reach_down),),
    ),
    Mutant(
        "hotstuff: patience does not grow with what is undecided",
        "Undecided blocks pile up as fast after a year as after a minute.",
        "bftkit.core.block_tree:BlockTree.undecided",
        _evenly,
        (UnderLoad(without_successive_rounds, count=1), DirectCheck(_patience_grows_with_the_branch)),
    ),
    Mutant(
        "hotstuff: a block may repeat the batches of its branch",
        "A leader cannot fill its blocks with batches that will be void.",
        "bftkit_hotstuff.proposing:repeats_a_batch",
        lambda original: lambda state, block: False,
        fails(test_voting.test_a_block_that_repeats_a_batch_of_its_uncommitted_parent_gets_no_vote),
    ),
    Mutant(
        "hotstuff: a void batch is still watched",
        "A replica neither proposes nor waits for a batch whose number another version has used.",
        "bftkit_hotstuff.proposing:on_available",
        rewriting("note_ordered(state, ref)", "pass"),
        fails(test_voting.test_a_pending_batch_that_has_become_void_is_neither_watched_nor_proposed),
    ),
)
"""All of them."""
