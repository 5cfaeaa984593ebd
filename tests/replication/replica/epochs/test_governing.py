"""Members order what their application requests, and evidence; the others verify both."""

import anyio
import pytest
from msgspec.structs import replace

from bftkit import Cluster, EngineChoice, encode_call, load_engine
from bftkit.core.batch import make_batch
from bftkit.core.engine import SigningRule
from bftkit.core.epoch import Genesis, Governed
from bftkit.protocol.reconfig.change import ChangeRequest, cancel_statement, change_problem, request_statement
from bftkit.protocol.reconfig.commands import AnyControl, CancelChange, ProposeChange, control_problem, encode_control
from bftkit.protocol.reconfig.epoch_chain import link_claims, link_problem
from bftkit.protocol.reconfig.governance import Agenda
from bftkit.protocol.wire.auth import verify
from bftkit.replication.replica.inputs import GoverningPaused
from bftkit.replication.replica.message_validation import _control_problem
from bftkit.replication.replica.messages import ChangeVote
from bftkit.replication.replica.settings import ReplicaSettings
from bftkit.testing import World, finish, run_schedule, simulate
from bftkit.testing.checks.reconfig_model import Command, read_log
from bftkit.testing.faults.profile import CALM, Profile
from bftkit.testing.sim.workload import Workload
from bftkit.testing.simulation import WIDE_LIMITS
from tests.app.execution.test_governing import evidence_of, governing
from tests.app.typed.council import Council
from tests.replication.replica.epochs.changes import Journey, bare, change_of, link_from, next_config, signed
from tests.replication.replica.parts import KEYS, Options, genesis_of, scripted_spec

GENESIS = governing()


def problem_of(command: AnyControl, genesis: Genesis = GENESIS) -> str:
    """Return why a member refuses a batch with a command."""
    spec = scripted_spec(vote=SigningRule())
    body = make_batch(0, 1, [encode_control(command)], 1, control=True, number=1)
    return _control_problem(ReplicaSettings(0, spec, genesis, Options()), verify, body) or ""


def request_of(genesis: Genesis, signers: range) -> ChangeRequest:
    change = change_of(genesis)
    return ChangeRequest(change, signed(genesis, genesis.config, request_statement(change.digest()), signers))


def test_only_a_quorum_of_a_governed_group_stands_for_the_operators():
    request, plain = request_of(GENESIS, range(4)), genesis_of(5)
    assert not problem_of(ProposeChange(0, request))
    assert problem_of(ProposeChange(0, request_of(GENESIS, range(3))))
    assert "may not govern" in problem_of(ProposeChange(0, request_of(plain, range(5))), plain)
    assert "different request" in problem_of(ProposeChange(0, replace(request, change=change_of(GENESIS, expires=5))))
    assert control_problem(GENESIS, CancelChange(0, request.change.digest(), request.authorization))
    forged = replace(request.authorization, signatures=request.authorization.signatures[::-1])
    assert "invalid signature" in problem_of(ProposeChange(0, replace(request, authorization=forged)))
    by_members = signed(GENESIS, GENESIS.config, cancel_statement(request.change.digest()))
    assert problem_of(CancelChange(0, request.change.digest(), by_members))


def test_a_light_client_verifies_the_request_of_an_application():
    link = replace(link_from(governed_with_operator()), request=request_of(governed_with_operator(), range(4)))
    assert link_problem(governed_with_operator(), link) is None
    assert all(verify(*claim) for claim in link_claims(governed_with_operator(), link))


def governed_with_operator() -> Genesis:
    return replace(GENESIS, config=replace(GENESIS.config, operators=Journey().genesis.config.operators))


def test_no_change_lets_an_application_govern():
    plain = genesis_of(5)
    change = change_of(plain, next_config(plain, governed=Governed()))
    assert "only the genesis file" in (change_problem(plain, change) or "")


def test_evidence_is_only_what_no_correct_member_signs():
    report = evidence_of(GENESIS, 2)
    proof = report.evidence
    assert not problem_of(report)
    for kind in ("checkpoint", "ready", "requested", "batch", "clock"):
        assert "does not concern an engine vote" in problem_of(evidence_of(GENESIS, 2, kind))
    later = evidence_of(GENESIS, 2, position=8).evidence
    for other in (replace(later, second=proof.first, second_signature=proof.first_signature), later):
        innocent = replace(proof, second=other.second, second_signature=other.second_signature)
        assert "do not contradict" in problem_of(replace(report, evidence=innocent))
    assert "invalid signature" in problem_of(
        replace(report, evidence=replace(proof, second_signature=proof.first_signature))
    )
    assert "invalid signature" in problem_of(evidence_of(genesis_of(5), 2)), "of another group or epoch"
    assert "exactly one command" in problem_of(replace(report, evidence=replace(proof, signer=-3)))
    for signer in (1, 5):
        assert "not about a member" in problem_of(replace(report, evidence=replace(proof, signer=signer)))
    assert "not about a member" in problem_of(replace(report, public_key=KEYS[1].public_key))


def test_a_member_signs_only_the_change_that_its_own_state_requests():
    net = Journey()
    change = change_of(net.genesis)
    for own in (1, 2):
        net[own].replica.governing.agenda = Agenda(0, change, (), takes_evidence=False)
        net[own].replica.governing.on_timer()
    net[0].replica.governing.agenda = Agenda(1, replace(change, config=replace(change.config, epoch=2)), (), False)
    net[0].replica.governing.on_timer()
    assert [own for own in range(4) if ChangeVote in map(type, messages_of(net, own))] == [1, 2]


def test_a_paused_member_signs_no_request():
    net = Journey()
    for own, duration_ms in enumerate((1_000, 0)):
        net[own].step(GoverningPaused(net[own].now, duration_ms))
        net[own].replica.governing.enter_epoch()
        net[own].replica.governing.agenda = Agenda(0, change_of(net.genesis), (), takes_evidence=False)
        net[own].replica.governing.on_timer()
    assert [ChangeVote in map(type, messages_of(net, own)) for own in range(2)] == [False, True]


def messages_of(net: Journey, own: int) -> list[object]:
    return [bare(getattr(output, "message", None)) for output in net[own].replica.context.take_outputs()]


def council(seed: int, engine: str, behaviour: str, first: bytes, profile: Profile = CALM) -> World:
    commands = iter([first])
    workload = Workload(
        Council, lambda _: next(commands, encode_call(Council.count)), WIDE_LIMITS, application_governs=True
    )
    return World(seed, profile, engine=engine, replicas=5, workload=workload, byzantine={4: behaviour})


@pytest.mark.full
@pytest.mark.parametrize("engine", ["pbft", "hotstuff"])
@pytest.mark.quick("pbft")
def test_the_application_removes_a_member_that_equivocates(engine):
    world = council(1, engine, "contradicting itself", encode_call(Council.count))
    assert finish(world).violations == ()
    assert [(each.member, each.epoch) for each in world.reference.evidence] == [("n04", 0)]
    assert [node.replica.settings.genesis.config.names() for node in world.nodes[:4]] == [
        ("n00", "n01", "n02", "n03")
    ] * 4


@pytest.mark.full
def test_a_silent_member_cannot_veto_a_change():
    world = council(1, "pbft", "silent", encode_call(Council.swap, EngineChoice.of(load_engine("hotstuff"))))
    assert finish(world).violations == ()
    assert [node.replica.settings.spec.name for node in world.nodes[:4]] == ["hotstuff"] * 4


@pytest.mark.full
@pytest.mark.parametrize(("engine", "seed"), [("raft", 3), ("pbft", 4), ("hotstuff", 3)])
@pytest.mark.quick("hotstuff-3")
def test_an_application_governs_under_faults(engine, seed):
    # A schedule may draw no request, or only requests that are meant to expire. Any change to the traffic redraws it.
    for each in range(seed, seed + 20):
        outcome = run_schedule(each, engine=engine, replicas=5, profile="governed")
        assert outcome.violations == ()
        if "requests carried out" in outcome.counters:
            return
    pytest.fail("no schedule carried out a request")


def test_the_model_drops_the_scheduled_end_of_a_displaced_change():
    first = Command(1, "prepare", 0, "a", 20, is_from_application=True)
    log = [first, Command(2, "seal", 0, "a", at=9, prepared_at=1), Command(3, "prepare", 0, "b", 20)]
    assert read_log(log)[0].end is None


def test_a_simulation_says_which_member_can_leave():
    call = encode_call(Council.change, [], ["n01"])
    outcome = simulate(Council, faults=CALM, replicas=5, application_governs=True, commands=lambda _: call)
    assert "only remove the last member, n04" in outcome.violations[0]


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.mark.anyio
async def test_a_request_is_carried_out_after_a_restart_of_all_members():
    cluster = Cluster.in_memory(5, Council, engine="raft", application_governs=True)
    async with cluster:
        await cluster.stop("n4")
        await cluster.stop("n3")
        # Three members order the request, but the four that stay must be ready, all but one.
        await cluster.call(Council.change, [], ["n2"])
        assert await cluster.call(Council.history) == ([], [])
        for name in ("n0", "n1", "n2"):
            await cluster.stop(name)
        for name in ("n0", "n1", "n3"):
            await cluster.start(name)
        with anyio.fail_after(60):
            while await cluster.call(Council.history) != (["done with 4"], []):
                await anyio.sleep(0.02)
        assert await cluster.call(Council.names) == ["n0", "n1", "n3", "n4"]
