"""What operators' programs use: keys and certificates, reconfigurations, policies, proofs, events of disks and members.

The names below are imported on first use, so that a part of the package does not load all others.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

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

_MODULES = {
    "CertificateExpires": "bftkit.node.events",
    "CertificateRefused": "bftkit.node.events",
    "CertificateRenewed": "bftkit.node.events",
    "ChangeProgress": "bftkit.node.events",
    "DiskDamaged": "bftkit.node.events",
    "DiskFull": "bftkit.node.events",
    "DiskHasSpace": "bftkit.node.events",
    "DiskScarce": "bftkit.node.events",
    "EngineProposal": "bftkit.reconfig.policy",
    "EvidenceFound": "bftkit.node.events",
    "FellBehind": "bftkit.node.events",
    "LogFigures": "bftkit.reconfig.policy",
    "Operator": "bftkit.admin.operator",
    "PeerMisbehaved": "bftkit.node.events",
    "PeerRefused": "bftkit.node.events",
    "PolicySpec": "bftkit.reconfig.policy",
    "PeerSilent": "bftkit.node.events",
    "QuorumLost": "bftkit.node.events",
    "ReachedOthers": "bftkit.node.events",
    "SignatureVerifier": "bftkit.wire.auth",
    "SignatureWithheld": "bftkit.node.events",
    "Stalled": "bftkit.node.events",
    "StallEnded": "bftkit.node.events",
    "Started": "bftkit.node.events",
    "StateCertified": "bftkit.node.events",
    "StatesDiffer": "bftkit.node.events",
    "SwapRequest": "bftkit.client.reconfigure",
    "issue": "bftkit.network.credentials",
    "prove": "bftkit.admin.running_node",
    "read_authority": "bftkit.network.credentials",
    "read_credentials": "bftkit.network.credentials",
    "read_signing_key": "bftkit.network.credentials",
    "run_node": "bftkit.node.process",
    "swap_engine": "bftkit.admin.running_node",
    "verify_command_proof": "bftkit.execution.command_proof",
    "write_credentials": "bftkit.network.credentials",
    "write_signing_key": "bftkit.network.credentials",
}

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


def __getattr__(name: str) -> Any:
    module = _MODULES.get(name)
    if module is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(module), name)
