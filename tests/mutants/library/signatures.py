"""Clients' signatures, verified wrongly on purpose."""

from contextlib import suppress
from hashlib import sha256
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import msgspec

from bftkit.core.batch import BatchBody
from bftkit.core.ids import canonical
from bftkit.core.membership import Member
from bftkit.errors import MalformedMessage
from bftkit.execution import executor
from bftkit.execution.executor import Executor
from bftkit.execution.requests import OpenSession, SignedCommands, open_session_statement
from bftkit.node import apply_loop
from bftkit.replica import message_validation
from bftkit.replica.batching.body_index import BodyIndex
from bftkit.replica.outputs import Execute
from bftkit.testing import Profile, World
from bftkit.wire.auth import verify
from tests.execution import test_executor
from tests.mutants.library.batches import fails
from tests.mutants.library.schedules import CHANGING, REPEATING
from tests.mutants.runner import DirectCheck, GroupTest, Mutant, Schedules
from tests.node import test_apply_loop
from tests.replica.parts import CLIENT, Journal, batch_of, genesis_of, settings_of
from tests.testing.byzantine import test_wasted_work


def _execute(here: Executor, *requests: Any) -> list[Any]:
    body = batch_of(*requests)
    return [answer.reply for answer in here.execute(body.ref, body.blob, here.height + 1)]


def _look_at_another_cluster() -> str | None:
    """What a client signs for one cluster is not valid in another one of the same name."""
    genesis = genesis_of()
    members = tuple(Member(f"n{number}", bytes([9 + number]) * 32) for number in range(4))
    other = msgspec.structs.replace(genesis, config=msgspec.structs.replace(genesis.config, members=members))
    signed = open_session_statement(executor.client_domain(genesis), CLIENT.public_key, bytes(16))
    request = OpenSession(CLIENT.public_key, bytes(16), CLIENT.sign(signed))
    answers = _execute(Executor(Journal(), other, verify), request)
    return f"a request for another cluster is answered: {answers}" if answers else None


def _batch_of_a_forger() -> BatchBody:
    return batch_of(OpenSession(CLIENT.public_key, bytes(16), bytes(64)), origin=1)


def _look_at_received_batches() -> str | None:
    """A member does not take an invalid batch from its maker: it would relay and propose it."""
    settings = settings_of()
    is_signed = Executor(Journal(), settings.genesis, verify).is_signed
    try:
        message_validation.validate_requests(
            settings, verify, 1, _batch_of_a_forger(), bodies=BodyIndex(0, 4), is_signed=is_signed
        )
    except MalformedMessage:
        return None
    return "a member takes a batch with an invalid signature"


def _look_at_trust() -> str | None:
    """Members of an epoch that tolerates Byzantine faults verify what others have verified."""
    world, trusted = World(1, Profile(clients=1, envelopes=1), engine="pbft"), list[int]()
    executing = world.checkers.executing

    def note(member: int, execute: Execute) -> None:
        trusted.extend([member] * execute.trusts_members)
        executing(member, execute)

    world.checkers.executing = note
    world.start()
    world.events.run(5_000_000, lambda: all(client.done for client in world.clients))
    return f"members {sorted(set(trusted))} do not verify signatures" if trusted else None


def _look_at_an_unknown_session() -> str | None:
    """Commands of an unknown session are refused alone: the other requests of their batch are executed."""
    genesis = genesis_of()
    signed = open_session_statement(executor.client_domain(genesis), CLIENT.public_key, bytes(16))
    stray = SignedCommands((9, 0), 1, 1, 0, msgspec.Raw(canonical([b"x"])), bytes(64))
    opening = OpenSession(CLIENT.public_key, bytes(16), CLIENT.sign(signed))
    return None if _execute(Executor(Journal(), genesis, verify), stray, opening) else "the batch has no effect"


def _any_session_has_an_owner(original: Any) -> Any:
    return lambda requests, domain, owner_of: original(requests, domain, lambda one: owner_of(one) or CLIENT.public_key)


def _by_epoch(original: Any) -> Any:
    def enter_epoch(self: Executor, epoch: int) -> None:
        original(self, epoch)
        if epoch:
            self._domain = sha256(canonical(epoch)).digest()

    return enter_epoch


def _by_name(original: Any) -> Any:
    return lambda first: sha256(first.config.cluster.encode()).digest()


def _without_flaw(original: Any) -> Any:
    return lambda self, sender, body: original(self, sender, msgspec.structs.replace(body, flaw=None))


def _trusting(original: Any) -> Any:
    return lambda self, schedule, epoch, trusted, stable: original(self, schedule, epoch, True, stable)


def _to_the_end(original: Any) -> Any:
    def is_signed(self: Executor, body: BatchBody, verify: Any, **more: Any) -> bool:
        with suppress(msgspec.DecodeError):
            for claim in self.claims_in(body.blob):
                verify(*claim)
        return bool(original(self, body, verify, **more))

    return is_signed


def _for_any_owners(original: Any) -> Any:
    return lambda self, ref, *more: ref.digest in self._signed_by or original(self, ref, *more)


def _of_any_epoch(original: Any) -> Any:
    def execute(self: Any, job: Execute, *more: Any) -> Any:
        with patch.object(apply_loop, "decode_header", return_value=SimpleNamespace(epoch=job.epoch)):
            return original(self, job, *more)

    return execute


def _always_verifying(original: Any) -> Any:
    return lambda self, ref, blob, height, is_verified=False: original(self, ref, blob, height)


def _any_key(original: Any) -> Any:
    def open_session(self: Executor, *arguments: Any) -> Any:
        with patch.object(executor, "public_key_problem", return_value=None):
            return original(self, *arguments)

    return open_session


MUTANTS = (
    Mutant(
        "executor: signatures are not verified",
        "One invalid signature voids the whole batch (decision 0054).",
        "bftkit.execution.executor:request_claims",
        lambda original: lambda *arguments: (),
        (Schedules(profile=REPEATING, behaviour="proposing invented batches"),),
    ),
    Mutant(
        "requests: signatures are bound to the name of the cluster alone",
        "A client's signature is valid in one cluster (decision 0054).",
        "bftkit.execution.executor:client_domain",
        _by_name,
        (DirectCheck(_look_at_another_cluster),),
    ),
    Mutant(
        "requests: signatures are bound to the current epoch",
        "A client's signature stays valid when the epoch changes (decision 0054).",
        "bftkit.execution.executor:Executor.enter_epoch",
        _by_epoch,
        (Schedules(profile=CHANGING),),
    ),
    Mutant(
        "executor: an unknown session voids its batch",
        "Commands of a session that is not open are refused alone (decision 0054).",
        "bftkit.execution.executor:request_claims",
        _any_session_has_an_owner,
        (DirectCheck(_look_at_an_unknown_session),),
    ),
    Mutant(
        "replica: batches are taken unverified",
        "A member verifies a batch before it stores, relays or proposes it (decision 0054).",
        "bftkit.replica.message_validation:validate_requests",
        lambda original: lambda settings, verify, sender, body, **parts: body,
        (DirectCheck(_look_at_received_batches),),
    ),
    Mutant(
        "replica: invalid batches of a failed proposal are relayed",
        "A member verifies a batch before it relays or proposes it (decision 0054).",
        "bftkit.replica.batching.dissemination:Dissemination.on_body",
        _without_flaw,
        (Schedules(profile=REPEATING, behaviour="proposing invented batches"),),
    ),
    Mutant(
        "replica: every member is trusted to have verified signatures",
        "Only the members of a crash-tolerant epoch trust each other (decision 0054).",
        "bftkit.replica.sync.commit_log:CommitLog.execute_next",
        _trusting,
        (Schedules(profile=REPEATING, behaviour="proposing invented batches"), DirectCheck(_look_at_trust)),
    ),
    Mutant(
        "replica: signatures behind an invalid one are verified",
        "The first invalid signature ends the check of a batch (decision 0054).",
        "bftkit.execution.executor:Executor.is_signed",
        _to_the_end,
        (GroupTest(test_wasted_work.test_wrongly_signed_batches_do_not_delay_clients, ("pbft",)),),
    ),
    Mutant(
        "executor: a verdict outlasts the opening of a session",
        "A batch is verified again if its sessions have other owners when it is executed (decision 0054).",
        "bftkit.execution.executor:Executor._verify_all",
        _for_any_owners,
        (GroupTest(test_wasted_work.test_commands_forged_for_future_sessions_are_not_executed, ("hotstuff",)),),
    ),
    Mutant(
        "node: batches of an earlier epoch are trusted",
        "A batch that was made in a Byzantine fault-tolerant epoch is verified in any other (decision 0054).",
        "bftkit.node.apply_loop:ApplyLoop._execute",
        _of_any_epoch,
        fails(test_apply_loop.test_only_batches_that_were_made_in_a_crash_tolerant_epoch_are_trusted),
    ),
    Mutant(
        "executor: a crash-tolerant group verifies again",
        "The members of a crash-tolerant epoch trust each other (decision 0054).",
        "bftkit.execution.executor:Executor.execute",
        _always_verifying,
        (GroupTest(test_wasted_work.test_only_distrusting_members_verify_again, ("raft", False)),),
    ),
    Mutant(
        "executor: any key opens a session",
        "A key of small order is refused where it is registered (decision 0054).",
        "bftkit.execution.executor:Executor._open_session",
        _any_key,
        fails(test_executor.test_a_key_of_small_order_opens_no_session),
    ),
)
"""All of them."""
