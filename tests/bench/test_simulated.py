"""Benchmarks in virtual time: CPU costs, links, faults, the verdict, and the delays and messages of each engine."""

import json
import shlex
from importlib.metadata import version
from pathlib import Path

import pytest
from msgspec.structs import replace

from bftkit.bench import traffic
from bftkit.bench.application import MessageKind
from bftkit.bench.experiment.faults import parse_fault
from bftkit.bench.experiment.network import FIVE_REGIONS, even_network
from bftkit.bench.plan import SimulatedPlan
from bftkit.bench.results import Caveat
from bftkit.bench.simulated import run as simulated
from bftkit.bench.simulated.model import CpuCosts, Hardware
from bftkit.bench.simulated.run import SimulatedRun
from bftkit.chain.formats.messages import EngineMessage, has_type
from bftkit.cli.main import CHECK_FAILED, FINE, USAGE, run

MACHINE = Hardware(CpuCosts(20.0, 50.0, 60.0, 0.5, 3.0))
FREE = CpuCosts()
DELAYS = {"raft": 6, "pbft": 6, "hotstuff": 8}
"""The message delays from a call to an idle chain until its first reply; see docs/start/choose-an-engine.md."""
LIGHT = SimulatedPlan(
    engine="pbft", validators=4, payload_bytes=128, envelope=1, outstanding=None, rate=10.0, seconds=1.0,
    network=even_network(1, 5),
)  # fmt: skip
FULL = replace(LIGHT, engine="raft", validators=3, envelope=100, outstanding=800, rate=None, seconds=4.0)
COMMAND = ["bench", "simulate", "--rate", "1000", "--seconds", "1", "--jobs", "1"]
PRICED = [*COMMAND, "--cpu-costs", str(MACHINE.cpu_costs)]
pytestmark = pytest.mark.usefixtures("in_empty_directory")


def simulate_run(plan, machine=Hardware()):  # noqa: B008
    return simulated.simulate_run(plan, hardware=machine)


def with_faults(*faults, seconds=4.0, **settings):
    found = simulate_run(replace(LIGHT, faults=tuple(map(parse_fault, faults)), seconds=seconds, **settings), MACHINE)
    assert (found.lost, found.duplicated, found.equal_state, found.unknown) == (0, 0, True, 0)
    return found


@pytest.mark.parametrize("validators", [4, pytest.param(7, marks=pytest.mark.slow)])
@pytest.mark.parametrize("engine", DELAYS)
@pytest.mark.quick("pbft-4")
def test_a_call_takes_the_message_delays_of_its_engine(engine, validators):
    alone = replace(LIGHT, network=even_network(1, 50), rate=0.4, seconds=20.0)
    found = simulate_run(replace(alone, engine=engine, validators=validators), MACHINE)
    assert found.latency_ms.max == pytest.approx(50 * DELAYS[engine], rel=0.05)


@pytest.mark.slow
def test_the_processor_limits_throughput():
    found = simulate_run(replace(FULL, envelope=1), Hardware(replace(FREE, call=200)))
    assert 0.75 < found.throughput_tx_s * 200e-6 <= 1  # members are idle while a decision is under way
    assert found.cpu_s_per_1000_tx == pytest.approx(3 * 0.2, rel=0.05)


def test_the_payloads_of_a_call_share_its_cost():
    found = simulate_run(FULL, Hardware(replace(FREE, call=10_000)))
    assert found.cpu_s_per_1000_tx == pytest.approx(3 * 10 / 100, rel=0.05)


@pytest.mark.parametrize("cost", CpuCosts.__struct_fields__)
@pytest.mark.quick("verify")
def test_each_cost_is_charged(cost):
    once, twice = (simulate_run(LIGHT, Hardware(replace(FREE, **{cost: us}))).cpu_s_per_1000_tx for us in (10, 20))
    assert once
    assert twice
    assert twice / once == pytest.approx(2, rel=0.15)


def test_bandwidth_limits_throughput():
    found = simulate_run(replace(FULL, network=even_network(1, 1, 2)), Hardware(FREE))
    assert 0.6 < found.throughput_tx_s / (2e6 / 8 / 128) < 1  # each payload crosses each link of the client
    assert found.payloads_per_block
    assert found.bytes_per_decision.spreading == pytest.approx(2 * 128 * found.payloads_per_block, rel=0.15)


@pytest.mark.parametrize(
    ("engine", "faults", "kinds"),
    [
        ("raft", ["kill:leader+follower@1", "restart:leader@2"], ["kill", "restart"]),
        ("pbft", ["stop:leader@1"], ["stop"]),
        ("pbft", ["stop:leader@1-3"], ["stop", "resume"]),
        ("hotstuff", ["partition:n0+n1@1-2"], ["partition", "heal"]),
        ("raft", ["slow:n0+n1+n2:700@1-2"], ["slow", "heal"]),
    ],
)
@pytest.mark.quick("raft-faults0-kinds0", "pbft-faults2-kinds2")
def test_a_fault_shows_as_a_pause_and_loses_nothing(engine, faults, kinds):
    found = with_faults(*faults, engine=engine)
    assert [event.kind for event in found.events] == kinds
    assert found.events[0].t_s == 1
    assert found.events[0].commit_gap_ms > 500
    throughputs = [sample.throughput_tx_s for sample in found.timeline]
    assert throughputs[2] < min(throughputs[0], throughputs[-1])


@pytest.mark.parametrize("engine", DELAYS)
@pytest.mark.quick("pbft")
def test_a_leader_whose_connections_close_is_replaced_without_a_timeout(engine):
    found = with_faults("kill:leader@1", engine=engine, seconds=2.0)
    assert found.events[0].commit_gap_ms < found.leader_timeout_ms / 2


def test_latency_follows_a_change_of_the_engine():
    found = with_faults("engine:hotstuff@1", "engine:raft@3", engine="raft", seconds=5.0, rate=16.0)
    assert [event.target for event in found.events] == ["hotstuff (Stable-leader Jolteon)", "raft"]
    assert found.timeline[4].p50_ms > max(found.timeline[0].p50_ms, found.timeline[-1].p50_ms) + 5


def engine_messages(engine, n, found):
    """Return the formula for a lone caller's block; see docs/explanation/what-limits-throughput.md."""
    heartbeats = 10 * found.payloads_per_block / found.throughput_tx_s
    return (n - 1) * {"raft": 2 + 2 * heartbeats + 1, "pbft": 2 * n, "hotstuff": 5}[engine]


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("validators", [7, 17, pytest.param(100, marks=pytest.mark.slow)])
@pytest.mark.parametrize("engine", DELAYS)
@pytest.mark.quick("pbft-7")
def test_the_messages_of_a_block_match_the_formula(engine, validators, monkeypatch):
    alone = {"network": even_network(1, 10), "outstanding": 1, "rate": None}
    plan = replace(LIGHT, engine=engine, validators=validators, **alone)
    found = simulate_run(plan)
    assert found.is_safe
    expected = engine_messages(engine, validators, found)
    votes = (validators if validators <= 16 else 2) * (validators - 1)
    assert found.messages_per_decision.ordering == pytest.approx(expected + votes, rel=0.07)
    if validators < 100:  # the votes for finality would hide a wrong count of the engine's messages
        kinds = {True: MessageKind.ENGINE, False: MessageKind.OTHER}
        monkeypatch.setattr(traffic, "kind_of", lambda data: kinds[has_type(data, EngineMessage)])
        assert simulate_run(plan).messages_per_decision.ordering == pytest.approx(expected, rel=0.05)
    assert found.messages_per_decision.spreading == pytest.approx(validators - 1)
    assert found.verifications_per_block > found.signatures_per_block > 0
    assert found.cpu_s_per_1000_tx is None


def test_an_open_loop_has_no_cap_unless_one_is_given_and_then_says_so():
    fast = replace(FULL, network=even_network(1, 100), envelope=1_000, payload_bytes=32, rate=20e3, seconds=2.0)
    free, capped = (simulate_run(replace(fast, outstanding=cap)) for cap in (None, 6_400))
    assert (free.throughput_tx_s, free.warnings) == (pytest.approx(20e3, rel=0.15), [])
    assert capped.throughput_tx_s < 16e3
    assert Caveat.CAPPED in capped.warnings
    assert capped.latency_ms.p50 > 1.2 * free.latency_ms.p50, "the wait for the cap counts"


@pytest.mark.parametrize("engine", DELAYS)
@pytest.mark.quick("pbft")
def test_no_block_exceeds_the_block_size(engine):
    plan = replace(FULL, engine=engine, validators=4, outstanding=3_200, block_size=28_000, seconds=0.3)
    simulation = SimulatedRun(plan, Hardware(), 1)
    simulation.warm_up()
    assert (simulation.measure().payloads_per_block or 0) > 100
    sizes = [len(block.payload) for block in simulation.world.checks.blocks.values()]
    assert 14_000 < max(sizes) <= 28_000


@pytest.mark.slow
def test_forty_thousand_payloads_a_second_cross_five_regions():
    plan = replace(FULL, engine="pbft", validators=4, network=FIVE_REGIONS, outstanding=None, envelope=1_000)
    found = simulate_run(
        replace(plan, rate=40e3, seconds=6.0, block_size=8 << 20), Hardware(CpuCosts(22.1, 58.8, 55.4, 0.599, 4.78))
    )
    assert (found.throughput_tx_s > 36_000, found.warnings) == (True, [])


def test_overlapping_equivocations_last_until_the_later_end():
    faults = tuple(map(parse_fault, ("equivocate:n1@0.1-0.3", "equivocate:n1@0.2-0.9")))
    chain, seen = SimulatedRun(replace(LIGHT, faults=faults), MACHINE), []
    chain.warm_up()
    chain.world.environment.events.after(500_000, lambda: seen.append(chain.world.members[1].is_equivocating))
    chain.measure()
    assert seen == [True]


def test_three_chains_take_two_more_delays_and_have_their_own_name():
    alone = replace(LIGHT, engine="hotstuff", network=even_network(1, 50), rate=0.4, seconds=20.0)
    two, three = (simulate_run(replace(alone, options={"rules": rules})) for rules in ("jolteon", "three_chain"))
    assert (two.protocol, three.protocol) == ("Stable-leader Jolteon", "Stable-leader HotStuff")
    assert three.link_delays - two.link_delays == pytest.approx(2, abs=0.2)
    assert three.engine_options["rules"] == "three_chain"


def test_the_limits_apply():
    slow = simulate_run(replace(LIGHT, limits={"block_interval_ms": 300}))
    assert slow.payloads_per_block == pytest.approx(3, abs=0.5)


@pytest.mark.slow
def test_blocks_overlap_up_to_the_depth():
    plan = replace(FULL, engine="pbft", validators=4, outstanding=1_600, block_size=12_800, seconds=0.3)
    alone, overlapping = (simulate_run(replace(plan, depth=depth)) for depth in (1, 4))
    assert overlapping.is_safe
    assert overlapping.throughput_tx_s > 3 * alone.throughput_tx_s
    assert overlapping.blocks_per_s == pytest.approx(overlapping.throughput_tx_s / 100, rel=0.02)


@pytest.mark.parametrize("term_ms", [0, 60_000])
def test_the_term_decides_how_many_validators_propose(term_ms):
    chain = SimulatedRun(replace(LIGHT, term_ms=term_ms), Hardware())
    chain.warm_up()
    assert chain.measure().term_ms == term_ms
    assert len({block.header.proposer for block in [*chain.world.checks.blocks.values()][-8:]}) == (1 if term_ms else 4)


@pytest.mark.slow
def test_a_long_queue_does_not_make_a_steady_throughput_doubtful(capsys):
    options = "block-sizes --engine pbft --depth 1 --block-size 12800 --outstanding 3200 --seconds 1 --jobs 1 --json"
    assert run(["bench", "simulate", *options.split()]) == FINE
    (found,) = json.loads(capsys.readouterr().out)["runs"]
    assert found["latency_ms"]["p50"] > 1000
    assert found["warnings"] == []
    assert abs(1 - 2500 / found["throughput_tx_s"]) <= found["throughput_error"] < 0.1  # a block in four delays


@pytest.mark.slow
def test_every_output_has_the_version_and_the_caveats(capsys):
    options = "--engine raft --link-ms 50 --outstanding 1600 --seconds 1 --jobs 1"
    files = "--save a.json --csv a.csv --html a.html --plots ."
    assert run(["bench", "simulate", *options.split(), *files.split()]) == FINE
    texts = [capsys.readouterr().out, *(Path(name).read_text("utf-8") for name in ("a.html", "simulated-timeline.svg"))]
    for text in texts:
        assert all(words in " ".join(text.split()) for words in (f"bftkit {version('bftkit')}", "off by", "no time"))
    for text in (Path(name).read_text("utf-8") for name in ("a.json", "a.csv")):
        assert all(words in text for words in (version("bftkit"), "bursts", "throughput_error"))


@pytest.mark.parametrize("majority", [False, True])
def test_three_raft_validators_outlast_a_crash_only_by_majority(majority):
    found = with_faults("kill:leader@0", engine="raft", validators=3, seconds=2.0, majority=majority)
    assert (found.timeline[-1].throughput_tx_s > 0) == majority


@pytest.mark.parametrize(("power", "is_halted"), [(None, False), ("5:1:1:1", True)])
def test_the_loss_of_a_third_of_the_power_halts_a_chain(power, is_halted):
    found = with_faults("kill:n0@0", power=power, seconds=3.0)
    assert (found.timeline[-1].throughput_tx_s == 0) == is_halted


@pytest.mark.parametrize("engine", DELAYS)
@pytest.mark.quick("raft")
def test_the_leader_is_placed_in_its_region(engine):
    plan = {"engine": engine, "network": FIVE_REGIONS, "seconds": 2.0}
    for region in ("oregon", "sao-paulo"):  # four members leave the second one empty
        found = with_faults("kill:leader@1", leader_region=region, **plan)
        assert found.topology.region_of(int(found.events[0].target[1:])) == region


@pytest.mark.slow
def test_a_distant_leader_raises_the_latency():
    plan = replace(LIGHT, engine="raft", validators=5, network=FIVE_REGIONS, outstanding=1, rate=None, seconds=6.0)
    near, far = (simulate_run(replace(plan, leader_region=each)).latency_ms.p50 for each in ("virginia", "tokyo"))
    assert far > near + 100


@pytest.mark.parametrize(
    "fault", ["kill:n0+n1@0.5-2", "stop:leader@0.5-2", "partition:n0+n1@0.5-2", "slow:leader:300@0.5-2"]
)
@pytest.mark.quick("kill:n0+n1@0.5-2")
def test_a_fault_delays_a_chain_and_loses_nothing(fault):
    found = with_faults(fault, seconds=5.0)
    assert len(found.events) == 2
    assert found.latency_ms.max > 300 > found.timeline[-1].max_ms


def test_an_equivocating_validator_is_proven_guilty_by_the_chain():
    chain = SimulatedRun(replace(LIGHT, faults=(parse_fault("equivocate:n1@0"),), seconds=2.0), MACHINE)
    chain.warm_up()
    assert chain.measure().is_safe
    accused = {each.validator for block in chain.world.checks.blocks.values() for each in block.evidence}
    assert accused == {chain.world.keys[1]}


@pytest.mark.parametrize(("times", "wrong"), [(0, "lost"), (2, "duplicated")])
def test_the_verdict_finds_calls_that_a_chain_has_not_counted_once(times, wrong, monkeypatch):
    def miscounted(self):
        counts, is_equal = state(self)
        return {**counts, 0: counts[0] + times - 1}, is_equal

    state = SimulatedRun._state
    monkeypatch.setattr(SimulatedRun, "_state", miscounted)
    found = simulate_run(LIGHT)
    assert (getattr(found, wrong), found.is_safe) == (1, False)


def test_the_verdict_finds_a_different_state():
    chain = SimulatedRun(LIGHT, MACHINE)
    chain.warm_up()
    assert chain.measure().equal_state is True
    chain.world.members[2].tally.app_hash = b"foreign"
    assert chain._state()[1] is False


def test_a_result_holds_the_command_that_repeats_it_exactly(capsys):
    assert run([*PRICED, "--engine", "raft,solo", "--validators", "3", "--repeat", "2", "--json"]) == FINE
    first = json.loads(capsys.readouterr().out)
    assert run([*shlex.split(first["command"])[1:], "--json"]) == FINE
    assert json.loads(capsys.readouterr().out)["runs"] == first["runs"]
    assert first["mode"] == "simulated"
    assert first["environment"]["cpu_costs"]["message"] == 60
    assert [(each["engine"], each["repeats"]) for each in first["runs"]] == [("raft", 2)]
    assert [each["engine"] for each in first["left_out"]] == ["solo"]


@pytest.mark.parametrize(
    ("options", "code", "words"),
    [
        ("--cpu-costs operation=1", USAGE, "some or all of sign="),
        ("--cpu-costs message=nan", USAGE, "each value"),
        ("--workload signed --envelope 2", USAGE, "does not apply to --workload signed"),
        ("--workload signed --payload 50", USAGE, "needs a --payload of 104"),
        ("--uplink-mbit 10:", USAGE, "--uplink-mbit"),
        ("--downlink-mbit 0.01", USAGE, "at least 0.1 Mbit/s"),
        ("--jitter-ms 5000", USAGE, "0 to 1000 ms"),
    ],
)
def test_what_cannot_be_simulated_is_explained(capsys, options, code, words):
    assert run([*(COMMAND if "--cpu-costs" in options else PRICED), *options.split()]) == code
    assert words in capsys.readouterr().err


@pytest.mark.slow
def test_the_report_and_its_figures_count_payloads(capsys, tmp_path):
    assert run([*PRICED, "--engine", "raft", "--repeat", "2", "--plots", str(tmp_path)]) == FINE
    shown = " ".join(capsys.readouterr().out.split())
    assert "1,000 payloads per second" in shown
    assert "each call carries 100 opaque payloads" in shown
    for name, unit in (("throughput", b"(payloads/s)"), ("timeline", b"(payloads/s)"), ("cost", b"(ms/payload)")):
        assert unit in (tmp_path / f"simulated-{name}.svg").read_bytes()


def test_a_swap_is_marked_when_it_happens_and_the_verdict_waits_for_all():
    faults = "engine:hotstuff@0.99", "engine:raft@0.99"
    found = with_faults(*faults, seconds=1.0, options={"rules": "three_chain"})
    assert [event.target for event in found.events] == ["hotstuff (Stable-leader HotStuff)", "raft"]
    assert 1 < found.events[0].t_s < found.events[1].t_s


def test_a_swap_that_changes_nothing_fails_as_in_a_real_run(capsys):
    assert run([*PRICED, "--fault", "engine:pbft@0.5", "--json"]) == CHECK_FAILED
    found = json.loads(capsys.readouterr().out)
    assert [event["kind"] for event in found["runs"][0]["events"]] == ["failed swap"]
    assert any("before the first fault" in note for note in found["notes"])
