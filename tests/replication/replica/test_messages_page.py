"""The page about the costs of messages lists all of them."""

from __future__ import annotations

from pathlib import Path

import pytest

from bftkit.core.batch import BatchBody
from bftkit.plugins import load_engine
from bftkit.replication.replica.messages import AnyReplicaMessage

PAGE = Path(__file__).parents[3] / "docs" / "reference" / "messages.md"


@pytest.mark.parametrize(
    "messages",
    [(BatchBody,), AnyReplicaMessage.__args__, *(load_engine(name).messages.__args__ for name in ("pbft", "hotstuff"))],
    ids=["batches", "replica", "pbft", "hotstuff"],
)
def test_each_message_has_a_line(messages: tuple[type, ...]) -> None:
    listed = "\n".join(line.split("|")[1] for line in PAGE.read_text("utf-8").splitlines() if line.startswith("|"))
    assert [message.__name__ for message in messages if f"`{message.__name__}`" not in listed] == []
