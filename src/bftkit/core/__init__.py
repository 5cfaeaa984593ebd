"""The engine contract, the sharded message router, the channel, the worker pipeline, and the consensus data types.

Start with `engine.py`, which defines `ConsensusEngine`. Everything in this package is pure: no I/O, no clock, no
randomness, no logging.

* `inputs.py`, `outputs.py`, `timers.py`: what goes into an engine's `step`, and what comes out of it.
* `epoch.py`, `membership.py`, `quorum.py`, `leader_schedule.py`: an epoch's members, thresholds and leaders.
* `batch.py`, `batch_queue.py`, `log.py`, `checkpoint.py`: what engines order, and the log of their decisions.
* `statement.py`, `votes.py`, `certificate.py`, `signing_guard.py`: signed votes, their tally, and what may be signed.
* `block.py`, `block_tree.py`: blocks and commit proofs for chained engines, such as HotStuff and Simplex.
* `bounds.py`, `codec.py`, `ids.py`, `public_key.py`: bounded types, the canonical encoding, digests and keys.
* `routing/`: the router, the channels and the pipeline that take received messages to the workers.
"""

from bftkit.core.batch import BatchRef, Refs
from bftkit.core.batch_queue import PendingBatches
from bftkit.core.block import ChainedBlock
from bftkit.core.block_tree import BlockTree
from bftkit.core.bounds import Digest, Number, Power, Signature, WireStruct
from bftkit.core.certificate import QuorumCertificate, certificate_problem
from bftkit.core.checkpoint import Checkpoint, CheckpointCertificate
from bftkit.core.engine import ConsensusEngine, EngineContext, EngineSpec, EngineStatus, SigningRule
from bftkit.core.epoch import EngineLimits, EpochConfig, EpochStart
from bftkit.core.leader_schedule import LeaderSchedule, RoundRobin
from bftkit.core.membership import Member, Membership
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.core.routing.channel import PriorityChannel
from bftkit.core.routing.pipeline import Ticket, WorkerPipeline
from bftkit.core.routing.shard_router import ShardRouter
from bftkit.core.statement import MemberSignature, SignedMessage, Statement, statement_bytes
from bftkit.core.votes import CertificateCollector, EquivocationProof, VoteTally

__all__ = [
    "BatchRef",
    "BlockTree",
    "CertificateCollector",
    "ChainedBlock",
    "Checkpoint",
    "CheckpointCertificate",
    "ConsensusEngine",
    "Digest",
    "EngineContext",
    "EngineLimits",
    "EngineSpec",
    "EngineStatus",
    "EpochConfig",
    "EpochStart",
    "EquivocationProof",
    "FaultModel",
    "LeaderSchedule",
    "Member",
    "MemberSignature",
    "Membership",
    "Number",
    "PendingBatches",
    "Power",
    "PriorityChannel",
    "Quorum",
    "QuorumCertificate",
    "Refs",
    "RoundRobin",
    "ShardRouter",
    "Signature",
    "SignedMessage",
    "SigningRule",
    "Statement",
    "Ticket",
    "VoteTally",
    "WireStruct",
    "WorkerPipeline",
    "certificate_problem",
    "statement_bytes",
]
