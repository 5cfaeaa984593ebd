"""The rules that keep an ABCI node running and its key from equivocating, broken on purpose."""

import io
import logging
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import anyio
import msgspec
import pytest

from bftkit import StorageError
from bftkit.apps.abci.rpc import server
from bftkit.apps.abci.store import Database
from tests.apps.abci import (
    test_call_order as call_order,
    test_client as client,
    test_faults as faults,
    test_generated as generated,
    test_pages as pages,
    test_stopping as stopping,
)
from tests.mutants.runner import Mutant, fails, rewriting


def _refuses_another_genesis() -> None:
    with TemporaryDirectory() as directory:
        anyio.run(faults.test_signatures_cover_all_that_the_application_starts_from, Path(directory))


def _commits_long_results() -> None:
    test = faults.test_a_block_is_committed_although_its_results_are_too_long_for_the_database
    append, errors = Database.append, []

    def recorded(*arguments: Any) -> None:
        try:
            append(*arguments)
        except StorageError as error:
            errors.append(error)
            raise

    with TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(Database, "append", recorded)
        monkeypatch.setattr(logging.getLogger("bftkit.http"), "disabled", True)
        try:
            anyio.run(test, Path(directory), monkeypatch)
        finally:
            assert not errors, errors  # the test itself sees only that its call gets no reply


class _Log(io.StringIO):
    text = property(io.StringIO.getvalue)


def _commits_a_block_that_has_begun() -> None:
    test, log = stopping.test_a_block_that_has_begun_is_committed_however_slow_it_is, _Log()
    with TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(logging.getLogger("bftkit"), "handlers", [logging.StreamHandler(log)])
        anyio.run(test, Path(directory), monkeypatch, log, "0.38", "finalize_block", False)


def _run(test: Any) -> None:
    with TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as monkeypatch:
        anyio.run(test, Path(directory), monkeypatch)


def _keeps_the_writes() -> None:
    test = call_order.test_no_sequence_of_rounds_and_restarts_loses_the_writes_of_the_decided_block
    with TemporaryDirectory() as directory:
        anyio.run(test, Path(directory), 3)


def _insists_on_an_acceptance() -> None:
    _run(call_order.test_a_block_that_was_accepted_is_not_finalized_until_it_is_accepted_again)


def _refuses_foreign_pages() -> None:
    with TemporaryDirectory() as directory:
        anyio.run(pages.test_no_foreign_page_reads_the_rpc_or_sends_a_transaction, Path(directory))


def _awaits_a_long_response() -> None:
    try:
        client.test_the_longest_message_of_protobuf_is_awaited(b"\xff\xff\xff\xff\x07", "0.38")
    except ValueError as error:
        pytest.fail(str(error))


def _with_any_identifier(original: Any) -> Any:
    request = msgspec.defstruct("Request", [("id", int | str | None, None)], bases=(server._Request,))
    return msgspec.json.Decoder(request | list[request]).decode


_BLOCKS = fails(generated.test_the_mempool_the_proposer_and_the_voters_agree_on_what_fits_into_a_block, "0.38")
_SNAPSHOTS = fails(generated.test_the_application_gets_only_what_cometbft_would_send_of_any_snapshot)

MUTANTS = (
    Mutant(
        "abci: only a part of the genesis is signed",
        "A key does not run two chains with one genesis hash, because its old votes would prove an equivocation.",
        "bftkit.apps.abci.genesis:GenesisDocument.digest",
        lambda original: lambda self: bytes(32),
        fails(_refuses_another_genesis),
    ),
    Mutant(
        "abci: a stop ends a block before Commit",
        "A stop never separates FinalizeBlock from Commit, because the application would execute the block twice.",
        "bftkit.apps.abci.application:AbciApplication.finalize",
        rewriting("shield=True", "shield=False"),
        fails(_commits_a_block_that_has_begun),
    ),
    Mutant(
        "abci: the decided block gets no last round",
        "After an interruption, the application judges the decided block again, or it would lose the block's writes.",
        "bftkit.apps.abci.rounds:Rounds.conclude",
        rewriting('self._interrupted_height == request["height"]', "False"),
        fails(_keeps_the_writes),
    ),
    Mutant(
        "abci: PrepareProposal interrupts nothing",
        "PrepareProposal cancels an optimistic execution, so the decided block needs a last round.",
        "bftkit.apps.abci.rounds:Rounds.prepare",
        rewriting('await self._interrupt(request["height"])', "pass"),
        fails(_keeps_the_writes),
    ),
    Mutant(
        "abci: a refusal in the last round is ignored",
        "A block whose optimistic execution was discarded is not finalized until the application accepts it again.",
        "bftkit.apps.abci.rounds:Rounds.conclude",
        rewriting('self._accepted == request["hash"]', "False"),
        fails(_insists_on_an_acceptance),
    ),
    Mutant(
        "abci: a restart forgets an interruption",
        "An interruption is stored, because the application may outlive its node.",
        "bftkit.apps.abci.store:Database.interruption",
        lambda original: lambda self: (0, None),
        fails(_keeps_the_writes),
    ),
    Mutant(
        "abci: too many transactions stop the proposer",
        "A proposer shortens a proposal, because ABCI cannot tell the application about the limit on the number.",
        "bftkit.apps.abci.application:AbciApplication._prepare",
        rewriting("prepared := returned[:MAX_BLOCK_TRANSACTIONS]", "prepared := returned"),
        _BLOCKS,
    ),
    Mutant(
        "abci: the framing of transactions is free",
        "Each transaction's tag and length count towards block.max_bytes, as in CometBFT.",
        "bftkit.apps.abci.application:_size_of",
        lambda original: lambda transactions: sum(map(len, transactions)),
        _BLOCKS,
    ),
    Mutant(
        "abci: a snapshot keeps its unknown fields",
        "A snapshot's source cannot make an application in Go close its connection.",
        "bftkit.apps.abci.snapshots:Importer.restore",
        rewriting("snapshot.DiscardUnknownFields()", "pass"),
        _SNAPSHOTS,
    ),
    Mutant(
        "abci: a snapshot without chunks is offered",
        "The application is offered only snapshots with chunks, as in CometBFT.",
        "bftkit.apps.abci.snapshots:Importer.restore",
        rewriting("if not snapshot.chunks:", "if False:"),
        _SNAPSHOTS,
    ),
    Mutant(
        "abci: an empty chunk is applied",
        "The application gets no empty chunk, as in CometBFT.",
        "bftkit.apps.abci.snapshots:_read_frame",
        rewriting("0 < length", "0 <= length"),
        _SNAPSHOTS,
    ),
    Mutant(
        "abci: a long response is refused",
        "A node executes a decided block whatever the size of its results.",
        "bftkit.apps.abci.client:MAX_RESPONSE_BYTES",
        lambda original: 100 << 20,
        fails(_awaits_a_long_response),
    ),
    Mutant(
        "abci: a long result is stored",
        "SQLite's limit on a row does not keep a decided block from being committed.",
        "bftkit.apps.abci.store:_stored",
        rewriting("len(data) <= MAX_RESULT_BYTES", "True"),
        fails(_commits_long_results),
    ),
    Mutant(
        "abci: the RPC answers to any name",
        "No web page reads the RPC through DNS rebinding.",
        "bftkit.apps.abci.rpc.pages:Pages._judge",
        rewriting("not self._hosts.admits(host)", "False"),
        fails(_refuses_foreign_pages),
    ),
    Mutant(
        "abci: a request's identifier has any length",
        "A client cannot make the node keep and repeat a long string.",
        "bftkit.apps.abci.rpc.server:_decode_requests",
        _with_any_identifier,
        fails(generated.test_a_long_identifier_is_not_repeated),
    ),
)
