"""Infer the progress of a reconfiguration from the replicas' reports, of which up to f may be false."""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence

import msgspec

from bftkit.client.admin_messages import EPOCH_HISTORIES, AdminResponse, ChangeStep, EpochHistory
from bftkit.core.epoch import EpochConfig
from bftkit.errors import MalformedMessage, Rejected
from bftkit.protocol.reconfig.change import Change
from bftkit.protocol.reconfig.commands import unready_problem

ALLOW_MISSING = "with `--allow-missing` it begins without the members that are not ready"


def confirmed_value(config: EpochConfig, reported: Sequence[int]) -> int:
    """Return the highest reported value that at least one correct replica has reached.

    Return 0 if there are too few reports to include a correct replica.
    """
    weak = config.quorum.weak
    # At least one of the `weak` (f + 1) greatest reports is from a correct replica, and the least of them is not
    # above it.
    return sorted(reported)[-weak] if len(reported) >= weak else 0


def pending_change(config: EpochConfig, histories: Collection[EpochHistory]) -> bytes:
    """Return the digest of the pending change.

    The result is empty unless a correct replica in the newest epoch reports the change.
    """
    epoch = config.epoch
    reports = Counter(history.change for history in histories if history.change and history.epoch == epoch)
    change, count = reports.most_common(1)[0] if reports else (b"", 0)
    return change if count >= config.quorum.weak else b""


def is_in_progress(config: EpochConfig, reports: Collection[EpochHistory]) -> bool:
    """Return whether a correct member of the newest epoch reports a reconfiguration in progress."""
    return bool(confirmed_value(config, [bool(each.phase) for each in reports if each.epoch == config.epoch]))


def require_idle(config: EpochConfig, change: Change, histories: Collection[EpochHistory]) -> None:
    """Raise Rejected if another signed request of the operators is pending.

    In that case the signed request must not be sent, because a Byzantine member could keep the request and submit
    it when the operator no longer expects it.
    """
    if pending_change(config, [each for each in histories if not each.is_displaceable]) not in (
        b"",
        change.digest(),
    ):
        raise Rejected(
            "cannot submit the request: another change is in progress; wait for it to finish or run "
            "`bftkit engine cancel`"
        )


def allow_missing_hint(old: EpochConfig, change: Change, histories: Mapping[str, EpochHistory]) -> list[str]:
    """Suggest `--allow-missing` if the change could take effect without the members that are not ready."""
    members = change.config.membership()
    ready = [
        members.voter(name)
        for name, history in histories.items()
        if history.change == change.digest() and not is_at(history, ChangeStep.NOT_READY)
    ]
    indices = [index for index in ready if index is not None]
    lenient = msgspec.structs.replace(change, allow_missing=True)
    helps = unready_problem(old, change, indices) and not unready_problem(old, lenient, indices)
    return [ALLOW_MISSING] if helps else []


def is_at(history: EpochHistory, *steps: ChangeStep) -> bool:
    """Return whether a replica reports one of these steps."""
    return history.phase is not None and history.phase.step in steps


def readable_histories(answers: Mapping[str, AdminResponse]) -> Iterator[tuple[str, EpochHistory]]:
    """Yield the name and the report of each replica that has sent a well-formed one."""
    for name, answer in answers.items():
        try:
            if answer.refusal is None:
                yield name, EPOCH_HISTORIES.decode(answer.body)
        except MalformedMessage:
            continue  # treat a malformed response as no response
