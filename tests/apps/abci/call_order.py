"""A model of what an application of ABCI 2.0 relies on: CometBFT's grammar, and the Cosmos SDK's optimistic execution.

The grammar is that of `spec/abci/abci++_comet_expected_behavior.md`. The execution follows
`baseapp/abci.go` of the SDK 0.54, in which `PrepareProposal` also cancels it.
"""

import re
from typing import Any, NamedTuple

from bftkit.apps.abci.messages import ACCEPT

_LETTERS = {
    "info": "I",
    "init_chain": "G",
    "offer_snapshot": "O",
    "apply_snapshot_chunk": "A",
    "prepare_proposal": "P",
    "process_proposal": "V",
    "extend_vote": "E",
    "verify_vote_extension": "X",
    "finalize_block": "F",
    "commit": "C",
}
"""The calls in the grammar. The others may come at any time."""

_SNAPSHOT = "I?(?:OA*I?)*OA+I"
_HEIGHTS = "(?:[PVEX]*FC)*[PVEX]*F?"
_RUN = re.compile(f"(?:IG?|{_SNAPSHOT}){_HEIGHTS}|(?:I?OA*)*I?")
"""The calls of one run of a node, which may end anywhere. Any order of P, V, E and X is a sequence of rounds."""


class Call(NamedTuple):
    """A request, and the fields of its response."""

    method: str
    request: Any
    response: dict[str, Any]


def violations(calls: list[Call | None]) -> list[str]:
    """Describe what is wrong with the calls that one process has received. None stands for a restart of its node."""
    runs = "".join(" " if call is None else _LETTERS.get(call.method, "") for call in calls).split()
    found = [f"the grammar has no run {run}" for run in runs if not _RUN.fullmatch(run)]
    received = [call for call in calls if call is not None]
    return found + _wrong_heights(received) + _lost_writes(received)


def _wrong_heights(calls: list[Call]) -> list[str]:
    found, committed, finalized = [], 0, 0
    for method, request, response in calls:
        if method == "info":
            committed = response["last_block_height"]
        elif method == "commit":
            committed = finalized
        elif method in (
            "prepare_proposal",
            "process_proposal",
            "extend_vote",
            "verify_vote_extension",
            "finalize_block",
        ):
            if request.height != committed + 1:
                found.append(f"{method} has the height {request.height} after block {committed}")
            if method == "finalize_block":
                finalized = request.height
    return found


def _lost_writes(calls: list[Call]) -> list[str]:
    found, started, is_intact = [], None, False
    for method, request, response in calls:
        if method == "process_proposal" and response.get("status") == ACCEPT:
            started, is_intact = request, True
        elif method in ("prepare_proposal", "process_proposal"):
            is_intact = False
        elif method == "finalize_block" and started is not None and started.hash == request.hash:
            if not is_intact:
                found.append(f"block {request.height} has lost its writes")
            if request.SerializeToString() != started.SerializeToString():  # both have the same field numbers
                found.append(f"block {request.height} was executed with other fields than it was finalized with")
    return found
