"""Consensus for node software: a `Validator` asks your application to propose, validate and execute blocks.

Start with `application.py`, which is the whole interface, and then `protocol/machine.py`, which is the pure state
machine. `validator.py` drives it with a transport and a store.

* `formats/`: what a chain stores, hashes, signs and sends, such as blocks, the genesis and messages.
* `protocol/`: the state machine, without I/O.
* `runtime/`: the event loop, threads and worker processes that run the state machine.
* `config/`: a node's settings, its configuration and genesis files, and their edits.
* `keys/`: key files, HSMs and the remote signer.
* `network/`: the default transport.
* `storage/`: the write-ahead log, the final blocks and the files of state sync.
* `monitoring/`: log lines, events, metrics, traces, and the HTTP port for the status and the probes.
* `tools/`: backups, hard restarts, and reading the blocks and the log of a stopped node.
* `deferred.py`: the adapter for applications that apply only final blocks.
* `mempool.py`: the optional mempool, as its user sees it.
* `verification.py`, `block_pages.py`: the entry point of the light client; certified blocks for explorers and bridges.
* `arguments.py`: the checks of what a program passes to a `Validator`.
* `key_calls.py`: signs with a slow key beside the event loop.
* `durations.py`: the histogram with which the runtime and the store measure.
* `event_loop.py`: callbacks in the event loop, and blocking calls beside it.
* `forks.py`: the descriptors that forked children must close.
"""

from bftkit.exports import export_lazy_imports

lazy from .application import (
    Application as Application,
    ProposalContext as ProposalContext,
    Snapshots as Snapshots,
    VoteExtensions as VoteExtensions,
)
lazy from .block_pages import BlockQuery as BlockQuery
lazy from .config.files import read_config as read_config, read_genesis as read_genesis, write_genesis as write_genesis
lazy from .config.settings import ValidatorConfig as ValidatorConfig
lazy from .deferred import DeferredExecution as DeferredExecution, FinalizingApplication as FinalizingApplication
lazy from .formats.block import (
    Block as Block,
    BlockParameters as BlockParameters,
    BlockResult as BlockResult,
    Certificate as Certificate,
    EngineChoice as EngineChoice,
    Evidence as Evidence,
    Header as Header,
    SwapRequest as SwapRequest,
)
lazy from .formats.block_json import block_json as block_json
lazy from .formats.executed import Executed as Executed
lazy from .formats.extensions import (
    MAX_EXTENSION_BYTES as MAX_EXTENSION_BYTES,
    Extension as Extension,
    ExtensionRules as ExtensionRules,
    Extensions as Extensions,
)
lazy from .formats.genesis import Genesis as Genesis, ScheduledSwap as ScheduledSwap
lazy from .formats.light_client import TrustedHeader as TrustedHeader
lazy from .formats.messages import MAX_SENTRIES as MAX_SENTRIES
lazy from .formats.protocol_number import PROTOCOL_NUMBER as PROTOCOL_NUMBER
lazy from .formats.validator_set import ValidatorSet as ValidatorSet
lazy from .keys.files import read_private_key as read_private_key, write_private_key as write_private_key
lazy from .keys.hsm import create_token_key as create_token_key
lazy from .keys.signer.directory import create_signer as create_signer
lazy from .keys.signer.server import run_signer as run_signer
lazy from .keys.stopped_node import accept_signing_risk as accept_signing_risk, admit_next_key as admit_next_key
lazy from .mempool import Mempool as Mempool, Receipt as Receipt
lazy from .monitoring.document import StatusDocument as StatusDocument
lazy from .monitoring.event_log import ValidatorEvent as ValidatorEvent
lazy from .monitoring.traces import BlockTraces as BlockTraces
lazy from .network.endpoint import check_addresses as check_addresses
lazy from .network.host_guard import HostGuard as HostGuard
lazy from .network.memory import MemoryNetwork as MemoryNetwork
lazy from .network.sockets import (
    limit_unsent_bytes as limit_unsent_bytes,
    require_file_descriptors as require_file_descriptors,
)
lazy from .network.transport import Transport as Transport
lazy from .protocol.health.status import ValidatorStatus as ValidatorStatus
lazy from .protocol.health.trouble import (
    BlockSummary as BlockSummary,
    PeerStatus as PeerStatus,
    Trouble as Trouble,
    TroubleCode as TroubleCode,
)
lazy from .protocol.health.verdict import NodeCondition as NodeCondition, NodeVerdict as NodeVerdict
lazy from .protocol.mempool.pool import Admission as Admission
lazy from .protocol.settings import StateSync as StateSync
lazy from .storage.damage_check import DamageCheck as DamageCheck
lazy from .storage.database import Database as Database, MemoryDatabase as MemoryDatabase
lazy from .storage.database_format import DatabaseFormat as DatabaseFormat
lazy from .storage.files import FileStorage as FileStorage
lazy from .storage.interface import Storage as Storage
lazy from .storage.memory import MemoryStorage as MemoryStorage
lazy from .tools.backup_file import BackupSummary as BackupSummary, verify_backup as verify_backup
lazy from .tools.data_check import (
    check_data as check_data,
    create_watermark as create_watermark,
    read_watermark as read_watermark,
)
lazy from .tools.fault_bound import check_fault_bound as check_fault_bound
lazy from .tools.inspection import (
    LogDamage as LogDamage,
    LogReport as LogReport,
    StoredBlocks as StoredBlocks,
    inspect_log as inspect_log,
)
lazy from .tools.restart import check_genesis as check_genesis, restart_genesis as restart_genesis
lazy from .tools.staging import stage_backup as stage_backup
lazy from .validator import Validator as Validator
lazy from .verification import (
    sign_labelled as sign_labelled,
    verify_extensions as verify_extensions,
    verify_headers as verify_headers,
    verify_labelled as verify_labelled,
)

export_lazy_imports(globals())
