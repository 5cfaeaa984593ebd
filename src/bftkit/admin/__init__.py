"""What operators' programs use: keys and certificates, reconfigurations, policies, proofs, events of disks and members.

The names below are imported on first use, so that a part of the package does not load all others.
"""

from typing import TYPE_CHECKING

from bftkit.lazy_exports import lazy_exports

if TYPE_CHECKING:
    from bftkit.admin.operator import Operator
    from bftkit.admin.running_node import prove, swap_engine
    from bftkit.client.reconfigure import SwapRequest
    from bftkit.execution.command_proof import verify_command_proof
    from bftkit.network.credentials import (
        issue,
        read_authority,
        read_credentials,
        read_signing_key,
        write_credentials,
        write_signing_key,
    )
    from bftkit.node.events import (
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
        Stalled,
        StallEnded,
        Started,
        StateCertified,
        StatesDiffer,
    )
    from bftkit.node.process import run_node
    from bftkit.reconfig.policy import EngineProposal, LogFigures, PolicySpec
    from bftkit.wire.auth import SignatureVerifier
else:
    __getattr__, __dir__ = lazy_exports()

__all__ = [
    "CertificateExpires",
    "CertificateRefused",
    "CertificateRenewed",
    "ChangeProgress",
    "DiskDamaged",
    "DiskFull",
    "DiskHasSpace",
    "DiskScarce",
    "EngineProposal",
    "EvidenceFound",
    "FellBehind",
    "LogFigures",
    "Operator",
    "PeerMisbehaved",
    "PeerRefused",
    "PeerSilent",
    "PolicySpec",
    "QuorumLost",
    "ReachedOthers",
    "SignatureVerifier",
    "SignatureWithheld",
    "StallEnded",
    "Stalled",
    "Started",
    "StateCertified",
    "StatesDiffer",
    "SwapRequest",
    "issue",
    "prove",
    "read_authority",
    "read_credentials",
    "read_signing_key",
    "run_node",
    "swap_engine",
    "verify_command_proof",
    "write_credentials",
    "write_signing_key",
]
