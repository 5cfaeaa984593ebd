"""Byzantine fault tolerant consensus for Python node software, with Raft, PBFT, HotStuff or another engine.

Start with `Validator` to attach node software, `Replicated` to replicate a class, or `ConsensusEngine` to write an
engine. This package has the names that most programs need, and imports each on first use. `bftkit.chain`,
`bftkit.apps.replicated`, `bftkit.errors` and `bftkit.testing` have the others.
"""

from bftkit.exports import export_lazy_imports

lazy from .apps.replicated.client.client import Client as Client
lazy from .apps.replicated.execution.blocks import block as block, now as now
lazy from .apps.replicated.execution.context import Caller as Caller, caller as caller
lazy from .apps.replicated.model.events import emit as emit
lazy from .apps.replicated.model.hooks import end_of_block as end_of_block, genesis as genesis
lazy from .apps.replicated.model.indexes.declaration import Index as Index
lazy from .apps.replicated.model.procedures import command as command, query as query
lazy from .apps.replicated.model.replicated import Replicated as Replicated
lazy from .apps.replicated.model.table import Table as Table
lazy from .apps.replicated.model.timers import schedule as schedule, unschedule as unschedule
lazy from .apps.replicated.node.cluster import Cluster as Cluster
lazy from .apps.replicated.node.node import Node as Node
lazy from .chain.application import (
    Application as Application,
    ProposalContext as ProposalContext,
)
lazy from .chain.config.files import read_config as read_config
lazy from .chain.config.settings import ValidatorConfig as ValidatorConfig
lazy from .chain.deferred import DeferredExecution as DeferredExecution
lazy from .chain.formats.block import Block as Block, BlockParameters as BlockParameters, Certificate as Certificate
lazy from .chain.formats.executed import Executed as Executed
lazy from .chain.formats.genesis import Genesis as Genesis
lazy from .chain.keys.files import read_private_key as read_private_key
lazy from .chain.mempool import Mempool as Mempool
lazy from .chain.protocol.mempool.pool import Admission as Admission
lazy from .chain.validator import Validator as Validator
lazy from .core.engine import ConsensusEngine as ConsensusEngine, EngineSpec as EngineSpec
lazy from .core.routing.shard_router import ShardRouter as ShardRouter
lazy from .errors import (
    ApplicationError as ApplicationError,
    BftkitError as BftkitError,
    CommandFailed as CommandFailed,
    ConfigurationError as ConfigurationError,
    EngineError as EngineError,
    NotAccepted as NotAccepted,
    NotReady as NotReady,
    OutcomeUnknown as OutcomeUnknown,
    Overloaded as Overloaded,
    Rejected as Rejected,
    StateDiverged as StateDiverged,
    StorageError as StorageError,
    TransactionRejected as TransactionRejected,
)
lazy from .plugins import hookimpl as hookimpl, installed_engines as installed_engines, load_engine as load_engine
lazy from .signatures import SigningKey as SigningKey

export_lazy_imports(globals())
