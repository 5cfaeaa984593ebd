"""What operators' programs use: keys and certificates, reconfigurations, policies, proofs, events of disks and members.

The names below are imported on first use, so that a part of the package does not load all others.
"""

from typing import TYPE_CHECKING

from bftkit.lazy_exports import lazy_exports

if TYPE_CHECKING:
    from bftkit.admin.groups.moves import MoveReport, NewMachine
    from bftkit.admin.groups.operator import ShardedOperator
    from bftkit.admin.operator import Operator
    from bftkit.admin.placement import GroupMove
    from bftkit.admin.request_file import RequestFile
    from bftkit.admin.running_node import prove, swap_engine
    from bftkit.app.execution.command_proof import ClientCommand, CommandProof, NotProved, verify_command_proof
    from bftkit.client.admin import ClientAdmin
    from bftkit.client.reconfigure import ChangeConditions, EpochRecord, SwapRequest
    from bftkit.client.status.node_status import (
        AuditHead,
        FirstDifference,
        Freeze,
        MissingLink,
        Silence,
        SilentNode,
        Stage,
        Versions,
    )
    from bftkit.core.epoch import EpochConfig, Limits
    from bftkit.host.network.credentials import (
        Authority,
        CredentialFiles,
        Credentials,
        issue,
        read_authority,
        read_credentials,
        read_private_key,
        read_signing_key,
        write_credentials,
        write_signing_key,
    )
    from bftkit.host.network.hsm import TokenKey
    from bftkit.node.events import (
        AgreedTimeAhead,
        CertificateExpires,
        CertificateRefused,
        CertificateRenewed,
        ChangeProgress,
        DiskDamaged,
        DiskFull,
        DiskHasSpace,
        DiskScarce,
        EvidenceFound,
        FellBehind,
        PeerMisbehaved,
        PeerRefused,
        PeerSilent,
        QuorumLost,
        ReachedOthers,
        SignatureWithheld,
        SignerBack,
        SignerLost,
        Stalled,
        StallEnded,
        Started,
        StateCertified,
        StatesDiffer,
    )
    from bftkit.node.process import run_node
    from bftkit.protocol.reconfig.change import Change, ChangeRequest
    from bftkit.protocol.reconfig.commands import CancelChange, ProposeChange
    from bftkit.protocol.reconfig.epoch_chain import EpochTransition
    from bftkit.protocol.reconfig.inclusion_proof import InclusionPath, InclusionProof, inclusion_problem
    from bftkit.protocol.reconfig.policy import EngineProposal, LogFigures, PolicySpec
    from bftkit.protocol.reconfig.tolerance import Tolerance
    from bftkit.protocol.reconfig.trust import TrustAnchor
    from bftkit.protocol.wire.auth import SignatureVerifier
else:
    __getattr__, __dir__ = lazy_exports()

__all__ = [
    "AgreedTimeAhead",
    "AuditHead",
    "Authority",
    "CancelChange",
    "CertificateExpires",
    "CertificateRefused",
    "CertificateRenewed",
    "Change",
    "ChangeConditions",
    "ChangeProgress",
    "ChangeRequest",
    "ClientAdmin",
    "ClientCommand",
    "CommandProof",
    "CredentialFiles",
    "Credentials",
    "DiskDamaged",
    "DiskFull",
    "DiskHasSpace",
    "DiskScarce",
    "EngineProposal",
    "EpochConfig",
    "EpochRecord",
    "EpochTransition",
    "EvidenceFound",
    "FellBehind",
    "FirstDifference",
    "Freeze",
    "GroupMove",
    "InclusionPath",
    "InclusionProof",
    "Limits",
    "LogFigures",
    "MissingLink",
    "MoveReport",
    "NewMachine",
    "NotProved",
    "Operator",
    "PeerMisbehaved",
    "PeerRefused",
    "PeerSilent",
    "PolicySpec",
    "ProposeChange",
    "QuorumLost",
    "ReachedOthers",
    "RequestFile",
    "ShardedOperator",
    "SignatureVerifier",
    "SignatureWithheld",
    "SignerBack",
    "SignerLost",
    "Silence",
    "SilentNode",
    "Stage",
    "StallEnded",
    "Stalled",
    "Started",
    "StateCertified",
    "StatesDiffer",
    "SwapRequest",
    "TokenKey",
    "Tolerance",
    "TrustAnchor",
    "Versions",
    "inclusion_problem",
    "issue",
    "prove",
    "read_authority",
    "read_credentials",
    "read_private_key",
    "read_signing_key",
    "run_node",
    "swap_engine",
    "verify_command_proof",
    "write_credentials",
    "write_signing_key",
]
