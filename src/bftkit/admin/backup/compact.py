"""Make an organization's members erase deleted data from their disks (decision 0111)."""

from collections.abc import Callable, Mapping
from pathlib import Path

import anyio
from msgspec.structs import replace

from bftkit.admin.backup.from_members import BARRIERS_PER_POLL, POLL_S, BackupOptions, open_session
from bftkit.admin.operator import NO_KEY, Operator
from bftkit.admin.request_file import keys_of_operators
from bftkit.client.admin_messages import AdminResponse
from bftkit.client.client import Client
from bftkit.client.config import client_parts
from bftkit.core.epoch import EpochConfig
from bftkit.errors import ConfigurationError, MalformedMessage, NotReady
from bftkit.host.network.credentials import read_operator_keys
from bftkit.node.backup.compaction import COMPACTION_STAGES, CompactionStage, replicas_of_operator
from bftkit.node.backup.server import signed_snapshot_request
from bftkit.protocol.wire.sanitize import printable

_ACTIVITIES = {CompactionStage.LOG: "trimming its log", CompactionStage.DATABASE: "rewriting its database"}


async def compact_members(where: Path, options: BackupOptions, report: Callable[[str], None]) -> tuple[int, list[str]]:
    """Erase the commands acknowledged so far, and the data that they deleted, from the members' disks.

    If the group has several authorities, only the members of the operator's own organization are compacted.

    Args:
        where: The cluster directory.
        options: Timeouts and connection options.
        report: Called with a description of the remaining work whenever it changes.

    Returns:
        The height up to which these members have erased the data, and the members of other organizations.

    Raises:
        ConfigurationError: The directory has no operator key, or the operator's organization has no member.
        NotReady: The cluster is not committing or has a learner, or a member did not finish within `options.wait_s`.
    """
    parts, keys = client_parts(where, options.address, as_operator=True), read_operator_keys(where)
    if not keys:
        raise ConfigurationError(f"{NO_KEY}: only operators may compact a cluster")
    settings = replace(parts["settings"], sessions=0, open_timeout_s=options.timeout_s)
    async with Client(**{**parts, "settings": settings}) as client:
        admin, chain = client.admin, Operator(client.admin, settings.genesis)
        await chain.refresh()
        request = signed_snapshot_request(chain.first, client.public_key, keys_of_operators(chain.genesis, keys)[0])
        own = replicas_of_operator(chain.genesis.config, request.operator)
        if not own:
            raise ConfigurationError("nothing to compact: the operator's organization runs no member of this group")
        if others := [name for name in chain.genesis.config.names() if name not in own]:
            report(f"skipping {', '.join(others)}: each organization compacts its own members")
        request = replace(request, height=await admin.barrier(timeout=options.timeout_s), compacts=True)
        deadline, reported, done = anyio.current_time() + options.wait_s, "", set(others)
        while True:
            answers = await admin.ask(request, timeout=options.timeout_s, only=own)
            stages = {name: _stage_in(answer) for name, answer in answers.items() if name not in done}
            done.update(name for name, stage in stages.items() if stage is CompactionStage.DONE)
            if not (remaining := _remaining(stages)):
                await chain.refresh()
                _require_all(chain.genesis.config, done)
                return request.height, others
            if anyio.current_time() >= deadline:
                raise NotReady(f"compaction is incomplete after {options.wait_s:g} s: {remaining}")
            if remaining != reported:
                report(reported := remaining)
            if CompactionStage.LOG in stages.values():
                await open_session(where, options)  # each snapshot needs a new height, which barriers do not create
                for _ in range(min(BARRIERS_PER_POLL, chain.genesis.config.limits.checkpoint_interval)):
                    await admin.barrier(timeout=options.timeout_s)
            else:
                await anyio.sleep(POLL_S)


def _require_all(config: EpochConfig, done: set[str]) -> None:
    """Raise NotReady if a replica was never asked, because it is a learner or has just become a member."""
    if names := [each.name for each in (*config.members, *config.learners) if each.name not in done]:
        raise NotReady(
            f"compaction is incomplete: {', '.join(names)} may still hold deleted data; learners accept no requests, "
            "so promote or remove them, and compact again"
        )


def _stage_in(answer: AdminResponse) -> CompactionStage | str:
    """Return a member's stage, or the reason why the stage is unknown."""
    if answer.refusal is not None:
        return printable(answer.refusal.text[:300])
    try:
        return COMPACTION_STAGES.decode(answer.body)
    except MalformedMessage as error:
        return str(error)


def _remaining(stages: Mapping[str, CompactionStage | str]) -> str:
    return "; ".join(
        f"{name}: {stage if isinstance(stage, str) else _ACTIVITIES[stage]}"
        for name, stage in stages.items()
        if stage is not CompactionStage.DONE
    )
