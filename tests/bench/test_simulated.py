"""Benchmarks in virtual time: CPU costs, links, faults, the verdict, and the delays and messages of each engine."""

import json
import shlex
from collections import Counter

import pytest
from msgspec.structs import replace

from benchmarks.engines import DELAYS
from bftkit import encode_call
from bftkit.app.typed.machine import TypedMachine
from bftkit.bench.experiment.faults import parse_fault
from bftkit.bench.experiment.network import FIVE_REGIONS, even_network
from bftkit.bench.load.tally import Tally
from bftkit.bench.plan import SimulatedPlan
from bftkit.bench.results import Caveat
from bftkit.bench.simulated import hosts, validator
from bftkit.bench.simulated.model import CpuCosts, Machine
from bftkit.bench.simulated.node import NodeRun
from bftkit.bench.simulated.validator import ValidatorRun
from bftkit.bench.validator.application import TallyChain
from bftkit.chain.protocol.messages import EngineMessage, has_type
from bftkit.cli.main import CHECK_FAILED, FINE, UNREACHABLE, USAGE, run

MACHINE = Machine(CpuCosts(20.0, 50.0, 60.0, 0.5, 3.0))
FREE = CpuCosts()
HOSTS = ["node", "validator"]
LIGHT = SimulatedPlan(
    engine="pbft", replicas=4, payload_bytes=128, submit="single", outstanding=None, rate=10.0, seconds=1.0,
    network=even_network(1, 5),
)  # fmt: skip
FULL = replace(LIGHT, engine="raft", replicas=3, submit="batch", outstanding=800, rate=None, seconds=4.0)
COMMAND = ["bench", "simulate", "--rate", "1000", "--seconds", "1", "--jobs", "1"]
PRICED = [*COMMAND, "--cpu-costs", str(MACHINE.cpu_costs)]
pytestmark = pytest.mark.usefixtures("in_empty_directory")


def simulate_run(plan, machine=Machine()):  # noqa: B008
    return hosts.simulate_run(plan, machine=machine)


def with_faults(*faults, seconds=4.0, **settings):
    found = simulate_run(replace(LIGHT, faults=tuple(map(parse_fault, faults)), seconds=seconds, **settings), MACHINE)
    assert (found.lost, found.duplicated, found.equal_state, found.unknown) == (0, 0, True, 0)
    return found


@pytest.mark.parametrize("replicas", [4, pytest.param(7, marks=pytest.mark.slow)])
@pytest.mark.parametrize("engine", DELAYS)
@pytest.mark.quick("pbft-4")
def test_a_call_takes_the_message_delays_of_its_engine(engine, replicas):
    alone = replace(LIGHT, network=even_network(1, 50), callers=1, outstanding=1, rate=None, seconds=20.0)
    found = simulate_run(replace(alone, engine=engine, replicas=replicas), MACHINE)
    assert found.latency_ms.p50 == pytest.approx(50 * DELAYS[engine], rel=0.15)


@pytest.mark.parametrize("replicas", [4, 7, pytest.param(16, marks=pytest.mark.slow)])
@pytest.mark.parametrize(("engine", "per_peer"), [("raft", 6), ("pbft", None), ("hotstuff", 5)])
@pytest.mark.quick("*-4")
def test_only_pbft_orders_with_a_square_of_messages_but_all_pairs_exchange_their_status(engine, per_peer, replicas):
    simulated, kinds = NodeRun(replace(LIGHT, engine=engine, replicas=replicas), MACHINE), Counter()
    simulated.warm_up()
    simulated.world.watchers.messages.append(lambda sender, receiver, message: kinds.update([type(message).__name__]))
    messages = simulated.measure().messages_per_decision
    assert messages.ordering / (replicas - 1) == pytest.approx(per_peer or 2 * replicas, rel=0.2)
    assert messages.spreading == pytest.approx(replicas - 1, rel=0.2)
    assert 3 <= kinds["PeerStatus"] / (replicas * (replicas - 1)) <= 8


def test_the_processor_limits_throughput():
    found = simulate_run(replace(FULL, submit="single"), Machine(replace(FREE, command=200)))
    assert 0.75 < found.throughput_tx_s * 200e-6 <= 1  # members are idle while a decision is under way
    assert found.cpu_s_per_1000_tx == pytest.approx(3 * 0.2, rel=0.05)


def test_the_payloads_of_a_command_share_its_cost():
    found = simulate_run(FULL, Machine(replace(FREE, command=10_000)))
    assert found.cpu_s_per_1000_tx == pytest.approx(3 * 10 / 100, rel=0.05)


@pytest.mark.parametrize("cost", CpuCosts.__struct_fields__)
@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.quick("*-verify")
def test_each_cost_is_charged(host, cost):
    once, twice = (
        simulate_run(replace(LIGHT, host=host), Machine(replace(FREE, **{cost: us}))).cpu_s_per_1000_tx
        for us in (10, 20)
    )
    assert once
    assert twice
    assert twice / once == pytest.approx(2, rel=0.15)


def test_bandwidth_limits_throughput():
    found = simulate_run(replace(FULL, network=even_network(1, 1, 2)), Machine(FREE))
    assert 0.6 < found.throughput_tx_s / (3 * 2e6 / 8 / 128) < 1  # the client has a link to each member
    assert found.commands_per_block
    assert found.bytes_per_decision.spreading == pytest.approx(2 * 128 * found.commands_per_block, rel=0.15)


@pytest.mark.parametrize(
    ("engine", "faults", "kinds"),
    [
        ("raft", ["kill:leader@1", "restart:leader@3"], ["kill", "restart"]),
        ("pbft", ["kill:leader@1"], ["kill"]),
        ("pbft", ["stop:leader@1-3"], ["stop", "resume"]),
        ("pbft", ["equivocate:leader@1-3"], ["equivocate", "heal"]),
        ("hotstuff", ["partition:n0+n1@1-2"], ["partition", "heal"]),
        ("raft", ["slow:n0+n1+n2:700@1-2"], ["slow", "heal"]),
    ],
)
@pytest.mark.quick("raft-faults0-kinds0", "pbft-faults2-kinds2", "pbft-faults3-kinds3")
def test_a_fault_shows_as_a_pause_and_loses_nothing(engine, faults, kinds):
    found = with_faults(*faults, engine=engine)
    assert [event.kind for event in found.events] == kinds
    assert found.events[0].t_s == 1
    assert found.events[0].commit_gap_ms > 500
    throughputs = [sample.throughput_tx_s for sample in found.timeline]
    assert throughputs[2] < min(throughputs[0], throughputs[-1])


def test_latency_follows_a_change_of_the_engine():
    found = with_faults("engine:hotstuff@1", "engine:raft@3", engine="raft", seconds=5.0, rate=16.0)
    assert [event.target for event in found.events] == ["hotstuff (Jolteon)", "raft"]
    assert found.timeline[4].p50_ms > max(found.timeline[0].p50_ms, found.timeline[-1].p50_ms) + 5


def engine_messages(host, engine, n, found):
    """Return the formula for a lone caller's block; see docs/explanation/what-limits-throughput.md."""
    heartbeats = 20 * found.commands_per_block / found.throughput_tx_s
    return (n - 1) * {"raft": 2 + 2 * heartbeats + (host == "validator"), "pbft": 2 * n, "hotstuff": 5}[engine]


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("replicas", [7, pytest.param(100, marks=pytest.mark.slow)])
@pytest.mark.parametrize("engine", DELAYS)
@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.quick("*-pbft-7")
def test_the_messages_of_a_block_match_the_formula(host, engine, replicas, monkeypatch):
    alone = {"network": even_network(1, 10), "callers": 1, "outstanding": 1, "rate": None}
    plan = replace(LIGHT, host=host, engine=engine, replicas=replicas, **alone)
    found = simulate_run(plan)
    assert found.is_safe
    expected = engine_messages(host, engine, replicas, found)
    if host == "validator":
        assert found.messages_per_decision.ordering == pytest.approx(expected + replicas * (replicas - 1), rel=0.07)
        if replicas < 100:  # the votes for finality would hide a wrong count of the engine's messages
            monkeypatch.setattr(validator, "purpose_of", lambda data: 0 if has_type(data, EngineMessage) else 2)
            assert simulate_run(plan).messages_per_decision.ordering == pytest.approx(expected, rel=0.05)
    else:
        assert found.messages_per_decision.ordering == pytest.approx(expected, rel=0.05 if engine == "raft" else 0.01)
    assert found.messages_per_decision.spreading == pytest.approx(replicas - 1)
    assert found.verifications_per_block > found.signatures_per_block > 0
    assert found.cpu_s_per_1000_tx is None


def test_a_busy_hotstuff_needs_one_proposal_and_one_round_of_votes_for_a_block():
    found = simulate_run(replace(FULL, engine="hotstuff", replicas=7, block_size=14_000, seconds=1.0))
    assert found.messages_per_decision.ordering == pytest.approx(2 * 6, rel=0.02)


@pytest.mark.parametrize("host", HOSTS)
def test_an_open_loop_has_no_cap_unless_one_is_given_and_then_says_so(host):
    fast = replace(
        FULL, host=host, network=even_network(1, 100), envelope_commands=1_000, payload_bytes=32, rate=20e3, seconds=2.0
    )
    free, capped = (simulate_run(replace(fast, outstanding=cap)) for cap in (None, 6_400))
    assert (free.throughput_tx_s, free.warnings) == (pytest.approx(20e3, rel=0.15), [])
    assert capped.throughput_tx_s < 16e3
    assert Caveat.CAPPED in capped.warnings
    assert capped.latency_ms.p50 > 1.2 * free.latency_ms.p50, "the wait for the cap counts"


@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.parametrize("engine", DELAYS)
@pytest.mark.quick("pbft-*")
def test_no_block_exceeds_the_block_size(host, engine):
    plan = replace(FULL, host=host, engine=engine, replicas=4, outstanding=3_200, block_size=28_000, seconds=0.3)
    simulation = (ValidatorRun if host == "validator" else NodeRun)(plan, Machine(), 1)
    simulation.warm_up()
    assert (simulation.measure().commands_per_block or 0) > 100
    if host == "validator":
        sizes = [len(block.payload) for block in simulation.world.checks.blocks.values()]
    else:
        sizes = [sum(ref.size for ref in refs) for _, refs in simulation.world.checkers._positions.values()]
    assert 14_000 < max(sizes) <= 28_000


def test_a_wait_for_the_session_window_counts_as_a_cap():
    plan = replace(LIGHT, network=even_network(1, 100), rate=200.0, limits={"session_window": 16})
    assert Caveat.CAPPED in simulate_run(plan).warnings


@pytest.mark.slow
def test_forty_thousand_payloads_a_second_cross_five_regions():
    plan = replace(FULL, engine="pbft", replicas=4, network=FIVE_REGIONS, outstanding=None, envelope_commands=1_000)
    found = simulate_run(replace(plan, rate=40e3, seconds=2.0), Machine(CpuCosts(22.1, 58.8, 55.4, 0.599, 4.78)))
    assert (found.throughput_tx_s > 36_000, found.warnings) == (True, [])


def test_overlapping_equivocations_last_until_the_later_end():
    faults = tuple(map(parse_fault, ("equivocate:n1@0.1-0.3", "equivocate:n1@0.2-0.9")))
    chain, seen = ValidatorRun(replace(LIGHT, host="validator", faults=faults), MACHINE), []
    chain.warm_up()
    chain.world.environment.events.after(500_000, lambda: seen.append(chain._nodes[1].is_equivocating))
    chain.measure()
    assert seen == [True]


def test_three_chains_take_two_more_delays_and_have_their_own_name():
    alone = replace(LIGHT, engine="hotstuff", callers=1, outstanding=1, rate=None)
    two, three = (simulate_run(replace(alone, options={"rules": rules})) for rules in ("jolteon", "three_chain"))
    assert (two.protocol, three.protocol) == ("Jolteon", "HotStuff")
    assert three.link_delays - two.link_delays == pytest.approx(2, abs=0.2)
    assert three.engine_options["rules"] == "three_chain"


def test_the_limits_of_each_host_apply():
    slow = simulate_run(replace(LIGHT, host="validator", limits={"block_interval_ms": 300}))
    assert slow.commands_per_block == pytest.approx(3, abs=0.5)
    assert NodeRun(replace(LIGHT, limits={"open_batches": 2}), MACHINE).world.settings.limits.open_batches == 2


@pytest.mark.parametrize(("power", "is_halted"), [(None, False), ("5:1:1:1", True)])
def test_the_loss_of_a_third_of_the_power_halts_a_chain(power, is_halted):
    found = with_faults("kill:n0@0", host="validator", power=power, seconds=3.0)
    assert (found.timeline[-1].throughput_tx_s == 0) == is_halted


@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.parametrize("engine", ["raft", "pbft"])
@pytest.mark.quick("raft-node")
def test_the_leader_is_placed_in_its_region(engine, host):
    plan = {"host": host, "engine": engine, "network": FIVE_REGIONS, "seconds": 2.0}
    for region in ("oregon", "sao-paulo"):  # four members leave the second one empty
        found = with_faults("kill:leader@1", leader_region=region, **plan)
        assert found.topology.region_of(int(found.events[0].target[1:])) == region


def test_a_distant_leader_raises_the_latency():
    plan = replace(
        LIGHT, engine="raft", replicas=5, network=FIVE_REGIONS, callers=1, outstanding=1, rate=None, seconds=6.0
    )
    near, far = (simulate_run(replace(plan, leader_region=each)).latency_ms.p50 for each in ("virginia", "tokyo"))
    assert far > near + 100


@pytest.mark.parametrize(
    "fault", ["kill:leader@0.5-2", "stop:leader@0.5-2", "partition:leader@0.5-2", "slow:leader:300@0.5-2"]
)
@pytest.mark.quick("kill:leader@0.5-2")
def test_a_fault_delays_a_chain_and_loses_nothing(fault):
    found = with_faults(fault, host="validator")
    assert len(found.events) == 2
    assert found.latency_ms.max > 300 > found.timeline[-1].max_ms


def test_an_equivocating_validator_is_proven_guilty_by_the_chain():
    chain = ValidatorRun(
        replace(LIGHT, host="validator", faults=(parse_fault("equivocate:n1@0"),), seconds=2.0), MACHINE
    )
    chain.warm_up()
    assert chain.measure().is_safe
    accused = {each.validator for block in chain.world.checks.blocks.values() for each in block.evidence}
    assert accused == {chain.world.keys[1]}


@pytest.mark.parametrize(("times", "wrong"), [(0, "lost"), (2, "duplicated")])
def test_the_verdict_finds_calls_that_a_chain_has_not_counted_once(times, wrong):
    chain = ValidatorRun(replace(LIGHT, host="validator"), MACHINE)
    chain.warm_up()
    assert chain.measure().is_safe
    for node in chain.world.nodes:
        assert isinstance(node.ledger, TallyChain)
        node.ledger.counts[0] += times - 1
    assert getattr(chain._verdict(set()), wrong) == 1


@pytest.mark.parametrize(("times", "wrong"), [(0, "lost"), (2, "duplicated")])
def test_the_verdict_finds_commands_that_were_not_executed_once(monkeypatch, times, wrong):
    apply = TypedMachine.apply
    monkeypatch.setattr(
        TypedMachine, "apply", lambda self, command: b"".join(apply(self, command) for _ in range(times))
    )
    found = simulate_run(LIGHT, MACHINE)
    assert getattr(found, wrong) == found.committed > 0


def test_the_verdict_finds_a_different_state():
    simulated = NodeRun(LIGHT, MACHINE)
    simulated.warm_up()
    TypedMachine.apply(simulated.world.nodes[2].executor.application, encode_call(Tally.carry, -1, [b"foreign"]))
    assert simulated.measure().equal_state is False


def test_a_result_holds_the_command_that_repeats_it_exactly(capsys):
    assert run([*PRICED, "--engine", "raft,pbft", "--replicas", "3", "--repeat", "2", "--json"]) == FINE
    first = json.loads(capsys.readouterr().out)
    assert run([*shlex.split(first["command"])[1:], "--json"]) == FINE
    assert json.loads(capsys.readouterr().out)["runs"] == first["runs"]
    assert first["mode"] == "simulated"
    assert first["environment"]["cpu_costs"]["message"] == 60
    assert [(each["engine"], each["repeats"]) for each in first["runs"]] == [("raft", 2)]
    assert [each["engine"] for each in first["left_out"]] == ["pbft"]


@pytest.mark.parametrize(
    ("options", "code", "words"),
    [
        ("--cpu-costs operation=1", USAGE, "some or all of sign="),
        ("--cpu-costs message=nan", USAGE, "each value"),
        ("--engine raft --fault equivocate:n0@0", USAGE, "does not tolerate Byzantine"),
        ("--fault equivocate:n0+n1@0", USAGE, "tolerates at most 1"),
        ("--engine raft --replicas 3 --sync-ms 200000", UNREACHABLE, "timeouts"),
    ],
)
def test_what_cannot_be_simulated_is_explained(capsys, options, code, words):
    assert run([*(COMMAND if "--cpu-costs" in options else PRICED), *options.split()]) == code
    assert words in capsys.readouterr().err


def test_the_report_and_its_figures_count_payloads(capsys, tmp_path):
    assert run([*PRICED, "--engine", "raft", "--repeat", "2", "--plots", str(tmp_path)]) == FINE
    shown = " ".join(capsys.readouterr().out.split())
    assert "1,000 payloads per second" in shown
    assert "each typed command carries up to 100 of the opaque payloads" in shown
    for name, unit in (("throughput", b"(payloads/s)"), ("timeline", b"(payloads/s)"), ("cost", b"(ms/payload)")):
        assert unit in (tmp_path / f"simulated-{name}.svg").read_bytes()


@pytest.mark.parametrize("host", HOSTS)
def test_a_swap_is_marked_when_it_happens_and_the_verdict_waits_for_all(host):
    faults = "engine:hotstuff@0.99", "engine:raft@0.99"
    found = with_faults(*faults, seconds=1.0, host=host, options={"rules": "three_chain"})
    assert [event.target for event in found.events] == ["hotstuff", "raft"]
    assert 1 < found.events[0].t_s < found.events[1].t_s


def test_a_swap_that_changes_nothing_fails_as_in_a_real_run(capsys):
    assert run([*PRICED, "--fault", "engine:pbft@0.5", "--json"]) == CHECK_FAILED
    found = json.loads(capsys.readouterr().out)
    assert [event["kind"] for event in found["runs"][0]["events"]] == ["failed swap"]
    assert any("before the first fault" in note for note in found["notes"])
