"""The inputs and outputs of the chain's state machine.

`turn.py` says in which order the outputs are performed. The application has at most one call outstanding.
"""

from collections.abc import Sequence
from typing import Annotated, Any

import msgspec

from bftkit.chain.application import ProposalContext
from bftkit.chain.formats.block import Block, BlockResult, Certificate, EngineChoice, FinalBlock, Header
from bftkit.chain.formats.extensions import Extension
from bftkit.chain.formats.messages import Fetch, Piece
from bftkit.chain.formats.records import Record
from bftkit.chain.formats.state import ChainState
from bftkit.chain.formats.validator_set import ValidatorSet
from bftkit.chain.formats.watermark import Watermark
from bftkit.core.bounds import WireStruct
from bftkit.errors import ApplicationError, BftkitError, BlockDamaged, StorageError


class Received(msgspec.Struct, frozen=True):
    """Bytes from the peer with this public key."""

    peer: bytes
    data: bytes


class Answered(msgspec.Struct, frozen=True):
    """The unchecked value that the application returned for the outstanding call, or its exception."""

    value: object
    error: ApplicationError | None = None


class Loaded(msgspec.Struct, frozen=True):
    """The answer to `Load`: blocks, and the state before the first one."""

    state: ChainState
    blocks: tuple[FinalBlock, ...]


class NotLoaded(msgspec.Struct, frozen=True):
    """The answer to `Load` if the first block is damaged."""

    error: BlockDamaged


class ReadFailed(msgspec.Struct, frozen=True):
    """The store has failed to read something for a peer, for the user or for the scrub."""

    error: StorageError


class LostBlock(msgspec.Struct, frozen=True):
    """A damaged block, and what the store still knows about it."""

    result: BlockResult
    """Its certified result, from its own row or from the state after it."""
    intact: tuple[FinalBlock, ChainState] | None = None
    """The block and the state before it, if its row is intact. A damaged payload is detached."""


class LostChange(msgspec.Struct, frozen=True):
    """The damaged header of a pruned block that has changed the validators."""

    height: int
    validators: ValidatorSet
    """The validators before the change, as far as the store knows."""
    next_validators_hash: bytes
    """The hash of those after it."""


class Inspected(msgspec.Struct, frozen=True):
    """The answer to `Inspect`."""

    lost: LostBlock | LostChange | None
    """What must be fetched next, or None if the block is intact or pruned."""
    problem: str = ""
    """Why the store could not find that out."""


class Scrubbed(msgspec.Struct, frozen=True):
    """The answer to `Scrub`. The damage has been reported with `ReadFailed`."""

    next_height: int
    """The first height that has not been read."""


class Gathered(msgspec.Struct, frozen=True):
    """The answer to `Gather`: the hashes of the chunks that must be fetched."""

    missing: tuple[bytes, ...]
    problem: str = ""
    """Why the application's own snapshot could not be read."""


class Woken(msgspec.Struct, frozen=True):
    """The application has something to propose."""


class Configured(msgspec.Struct, frozen=True):
    """The configuration names this engine, or none, and this halt height, or 0."""

    engine: EngineChoice | None
    halt_height: int = 0


class Connected(msgspec.Struct, frozen=True):
    """These are now the peers to which the transport is connected."""

    peers: tuple[bytes, ...]
    strangers: frozenset[bytes] = frozenset()
    """Those that neither the chain nor the operator has named. Their claims say nothing about this node's health."""
    sentries: tuple[bytes, ...] = ()
    """Those through which a hidden node reaches all others."""
    is_online: bool = True
    """Whether a peer could connect. The default transport must first get a signature from the key."""


class Barrier(msgspec.Struct, frozen=True):
    """A reader wants `Fresh`. The numbers of the requests increase."""

    number: int


class BackupWanted(msgspec.Struct, frozen=True):
    """The operator wants a backup, for which the application is to export a snapshot."""


class Removed(msgspec.Struct, frozen=True):
    """The application has removed the transactions with these hashes from the mempool."""

    hashes: list[bytes]
    reason: str
    """Why, or nothing for those of the block that is being committed that may be submitted again."""


SessionName = Annotated[bytes, msgspec.Meta(max_length=32)]
"""The random name of one start of a node that has a signer."""


class Claim(WireStruct, frozen=True):
    """A session's claim to be the one node that its signer serves."""

    session: SessionName
    predecessor: SessionName
    """The session from which it takes the seat. The claim fails if a third one has taken it first."""
    watermark: Watermark | None
    """The progress of the node's log, or None to keep the one that the signer has."""


class Occupant(WireStruct, frozen=True):
    """The session that a signer serves, if any, with the last watermark that it has received."""

    session: SessionName = b""
    watermark: Watermark = Watermark()


class Signed(msgspec.Struct, frozen=True):
    """The answer to `Sign`: valid signatures in the order of the request. One that is empty or missing has failed."""

    signatures: tuple[bytes, ...]
    problem: str = ""
    """Why a signature is missing."""
    height: int | None = None
    """If a signer has answered, a height above which it has signed no vote."""
    occupant: Occupant | None = None
    """If a signer has answered, who had its seat when the request arrived."""


class Tick(msgspec.Struct, frozen=True):
    """The machine's deadline has passed."""


Input = (
    Received
    | Answered
    | Signed
    | Loaded
    | NotLoaded
    | ReadFailed
    | Inspected
    | Scrubbed
    | Gathered
    | Woken
    | Configured
    | Connected
    | Barrier
    | BackupWanted
    | Removed
    | Tick
)
"""All inputs of the machine."""


class Submitted(msgspec.Struct, frozen=True):
    """The user has given the mempool a transaction. This is an input of `Ingress`."""

    transaction: bytes


class Worked(msgspec.Struct, frozen=True):
    """The answer to `Work`, with the results of its first tasks. This is an input of `Ingress`."""

    shard: int
    results: list[Any]
    seconds: list[float] = []
    """The CPU time of each of those tasks, if it was measured."""


class Scope(msgspec.Struct, frozen=True):
    """What a worker must know of the current epoch."""

    genesis_hash: bytes
    height: int
    epoch: int
    engine: str
    domain: bytes
    keys: tuple[bytes, ...]


class Work(msgspec.Struct, frozen=True):
    """Let a shard's worker apply `run_task` to each task. The driver must answer, even without any result."""

    shard: int
    scope: Scope
    tasks: list[Received | bytes | None]


class Sign(msgspec.Struct, frozen=True):
    """Ask a key outside this process for signatures. The driver must answer with `Signed`, unless the key hangs."""

    statements: tuple[bytes, ...]
    claim: Claim | None = None


class Outcome(msgspec.Struct, frozen=True):
    """A submitted transaction is final at a height, was dropped for a reason, or else has been admitted."""

    hash: bytes
    height: int
    reason: str


class Fresh(msgspec.Struct, frozen=True):
    """No block above this height was final when the `Barrier` with this number, or any earlier one, arrived."""

    number: int
    height: int


class Unanswered(msgspec.Struct, frozen=True):
    """The `Barrier` with this number has failed, as has every earlier one that was still waiting."""

    number: int
    reason: str


class Write(msgspec.Struct, frozen=True):
    """Append a record to the write-ahead log."""

    record: Record
    needs_sync: bool = True
    """Whether the turn's other outputs must wait until the record is durable."""


class Store(msgspec.Struct, frozen=True):
    """Add final blocks to the block store, atomically with the state after them. This needs a sync."""

    blocks: tuple[FinalBlock, ...]
    state: ChainState


class StoreChanges(msgspec.Struct, frozen=True):
    """Keep verified headers that change the validators, although their blocks are not stored. This needs a sync."""

    changes: tuple[tuple[Header, Certificate], ...]


class Rewrite(msgspec.Struct, frozen=True):
    """Replace a damaged block, and the state before it, with verified ones. This needs a sync."""

    final: FinalBlock
    state: ChainState


class Prune(msgspec.Struct, frozen=True):
    """Prune the blocks below a height. The store deletes some of them with each block that it adds."""

    first: int
    is_overdue: bool = False
    """Whether the store should delete some now, because the chain may be idle or many may be left."""


class Shelve(msgspec.Struct, frozen=True):
    """Serve the snapshot that the application has exported, and close its file afterwards."""

    height: int
    file: Any
    ends: Sequence[int] = ()
    """The offsets at which the application wants chunks to end."""


class KeepTrusted(msgspec.Struct, frozen=True):
    """Store the trusted header with its validators until state sync has ended."""

    trusted: tuple[Header, ValidatorSet]


class KeepChunk(msgspec.Struct, frozen=True):
    """Store a chunk of the snapshot that is being downloaded."""

    digest: bytes
    data: bytes


class DropChunks(msgspec.Struct, frozen=True):
    """Delete the downloaded chunks, because the node no longer needs a snapshot, or a backup's."""


class MarkVoid(msgspec.Struct, frozen=True):
    """Note that `restore` is about to replace the application's state. This needs a sync."""


class Install(msgspec.Struct, frozen=True):
    """Replace all stored blocks with the state of the restored snapshot, and delete its chunks. This needs a sync."""

    state: ChainState


class Send(msgspec.Struct, frozen=True):
    """Send bytes, which may be lost."""

    peers: tuple[bytes, ...] | None
    """The receivers' public keys, or None for all connected peers."""
    data: bytes
    is_early: bool = False
    """Whether the bytes depend on no write of this turn, and are sent while the disk is busy."""


class Recall(msgspec.Struct, frozen=True):
    """Stop sending bulk data or shards that no peer needs any more."""

    prefix: bytes
    """How their messages begin."""


class Serve(msgspec.Struct, frozen=True):
    """Answer a peer's request, when the peer can take the reply."""

    peer: bytes
    request: Fetch
    is_validator: bool
    """Whether the peer is a validator, which other peers must not delay."""
    piece: Piece | None = None
    """The reply, if it need not be read from the disk."""


class Load(msgspec.Struct, frozen=True):
    """Read the stored blocks from a height on, because the application lacks them."""

    first: int


class Inspect(msgspec.Struct, frozen=True):
    """Find out what the repair of a block needs next. No sync may wait for this read."""

    height: int


class Scrub(msgspec.Struct, frozen=True):
    """Verify a bounded number of the stored blocks from a height on. No sync may wait for this read."""

    first: int


class RepairEnded(msgspec.Struct, frozen=True):
    """An attempt to repair a block has ended, so a reader may try again."""

    height: int
    is_rewritten: bool


class Gather(msgspec.Struct, frozen=True):
    """Make the stored chunks those of a manifest: delete all others, and copy those that an exported snapshot has."""

    manifest: bytes


class Propose(msgspec.Struct, frozen=True, tag="propose"):
    """Call `Application.propose`."""

    context: ProposalContext


class Validate(msgspec.Struct, frozen=True, tag="validate"):
    """Call `Application.validate`."""

    block: Block
    pending: tuple[Block, ...]


class Execute(msgspec.Struct, frozen=True, tag="execute"):
    """Call `Application.execute`."""

    block: Block


class Commit(msgspec.Struct, frozen=True, tag="commit"):
    """Call `Application.commit`."""

    block: Block
    certificate: Certificate


class Extend(msgspec.Struct, frozen=True, tag="extend"):
    """Call `VoteExtensions.extend`."""

    block: Block


class ValidateExtension(msgspec.Struct, frozen=True, tag="validate_extension"):
    """Call `VoteExtensions.validate_extension`."""

    extension: Extension


class Admit(msgspec.Struct, frozen=True, tag="admit"):
    """Run the mempool's stateful check on each value, and return an `Admission`, a refusal or an error.

    The answer of a cancelled call ends with the value whose check has not returned, or is empty if that is unknown.
    """

    values: list[Any]


class Export(msgspec.Struct, frozen=True, tag="export"):
    """Call `Snapshots.export`."""

    highest: int


class Restore(msgspec.Struct, frozen=True, tag="restore"):
    """Call `Snapshots.restore`. The driver adds the stored chunks as a file."""

    height: int
    size: int = 1 << 62
    """The offered size, at which the file ends. A manifest that repeats its chunks could make it far longer."""


class Cancel(msgspec.Struct, frozen=True):
    """Cancel the outstanding call if possible. `Answered` must follow anyway."""

    answer: object = None
    """The value for `Answered` if the call ends without one."""


class Report(msgspec.Struct, frozen=True):
    """Tell the operator about a fault."""

    code: str
    """The kind of fault, such as "refused-block"."""
    text: str
    peer: bytes | None = None
    """The peer that has sent something that no correct node would send, if that is certain."""


class Halt(msgspec.Struct, frozen=True):
    """Stop the validator with an error. The machine must not get further inputs."""

    error: BftkitError


Call = Propose | Validate | Execute | Commit | Extend | ValidateExtension | Admit | Export | Restore
"""The calls of the application. The tag of each is the method's name, and its fields are the arguments."""

Downloaded = KeepTrusted | KeepChunk | DropChunks | MarkVoid | Install
"""The outputs of state sync for the store."""

Stored = Write | Store | StoreChanges | Rewrite | Prune | Shelve | Downloaded
"""The outputs for the store."""

Examination = Inspect | Scrub
"""The outputs that look for damage in the store."""

Output = (
    Stored
    | Send
    | Recall
    | Serve
    | Load
    | Gather
    | Examination
    | RepairEnded
    | Call
    | Cancel
    | Work
    | Sign
    | Outcome
    | Fresh
    | Unanswered
    | Report
    | Halt
)
"""All outputs."""
