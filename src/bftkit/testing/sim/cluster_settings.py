"""Build the genesis and replica settings for a simulated cluster."""

from typing import Any

import msgspec

from bftkit.app.execution.budget import bytes_for_sessions
from bftkit.app.typed.machine import loaded_versions
from bftkit.core.checkpoint import EMPTY_CHECKPOINT
from bftkit.core.engine import EngineSpec
from bftkit.core.epoch import EpochConfig, Genesis, Governed, Limits, Operators
from bftkit.core.genesis_arguments import encode_arguments
from bftkit.core.ids import canonical
from bftkit.core.membership import Member
from bftkit.core.quorum import FaultModel
from bftkit.replication.replica.settings import ReplicaSettings, ReplicaTuning
from bftkit.testing.engine_specs import expect_accepted
from bftkit.testing.faults.profile import Profile
from bftkit.testing.sim.authorities import CLUSTER, HONEST, make_authorities
from bftkit.testing.sim.client import longest
from bftkit.testing.sim.signing import Signatures
from bftkit.testing.sim.workload import Workload

OPERATOR = "operator"
"""Name of the key that authorises reconfigurations of a simulated cluster."""


def make_settings(
    spec: EngineSpec,
    replicas: int,
    options: Any,
    workload: Workload,
    profile: Profile,
    signatures: Signatures,
    tuning: ReplicaTuning | None = None,
) -> list[ReplicaSettings]:
    """Return the settings of each member.

    Limits set in the profile override the workload's limits. Simulated hot swaps also raise the application version, so
    a run with swaps starts at the oldest version, and any other run at the newest version.

    Raises:
        ConfigurationError: The engine rejects a group of this size.
    """
    limits = _limits(workload.limits, profile)
    tuning = tuning or _tuning(profile, limits)
    versions = loaded_versions(workload.new_machine())
    version = min(versions) if profile.swaps else max(versions)
    genesis = _genesis(spec, replicas, options, limits, signatures, version)
    genesis = msgspec.structs.replace(genesis, arguments=encode_arguments(workload.genesis_arguments))
    if workload.application_governs:
        # The group must continue to tolerate the Byzantine members that the run may have.
        faults = genesis.config.membership().quorum.faults if spec.fault_model is FaultModel.BYZANTINE else 0
        config = msgspec.structs.replace(genesis.config, governed=Governed(faults))
        genesis = msgspec.structs.replace(genesis, config=config)
    every = [ReplicaSettings(index, spec, genesis, options, tuning) for index in range(replicas)]
    expect_accepted(every[0])
    return every


def _genesis(
    spec: EngineSpec, replicas: int, options: Any, limits: Limits, signatures: Signatures, application_version: int
) -> Genesis:
    members = tuple(
        Member(f"n{index:02}", signatures.public_key(f"member {index}"), authority=HONEST[index % len(HONEST)])
        for index in range(replicas)
    )
    config = EpochConfig(
        cluster=CLUSTER,
        epoch=0,
        engine=spec.name,
        engine_version=spec.version,
        fault_model=spec.fault_model,
        options=canonical(options),
        members=members,
        limits=limits,
        operators=Operators((signatures.public_key(OPERATOR),)),
        application_version=application_version,
        authorities=make_authorities(signatures, signatures.public_key(OPERATOR)),
    )
    return Genesis(config, EMPTY_CHECKPOINT)


def _limits(limits: Limits, profile: Profile) -> Limits:
    drawn = {
        "checkpoint_interval": profile.checkpoint_interval,
        "open_batches": profile.open_batches,
        "clock_ms": profile.clock_ms,
        "authority_bytes": bytes_for_sessions(profile.max_sessions),
        "session_window": profile.session_window,
        "session_reply_bytes": profile.session_reply_bytes,
    }
    return msgspec.structs.replace(limits, **{name: value for name, value in drawn.items() if value})


def _tuning(profile: Profile, limits: Limits) -> ReplicaTuning:
    small = {"collect_bytes": profile.collect_requests * longest(limits)}
    return ReplicaTuning(
        **{name: value for name, value in small.items() if value},
        sync_entries=8,
        lease_ms=4_000,
        snapshot_positions=profile.snapshot_positions,
        snapshot_spread=profile.snapshot_spread,
        max_log_bytes=profile.max_log_bytes or None,
        served_log_bytes=profile.served_log_bytes,
        snapshot_chunk_bytes=256,
    )
