"""The plots: which runs form a line, where its points are, and what the axes say."""

from itertools import combinations
from math import nan

import matplotlib.style
import pytest
from matplotlib.text import Text
from msgspec.structs import replace

from bftkit.bench.experiment.network import FIVE_REGIONS
from bftkit.bench.report.plots import STYLE, plots_of
from bftkit.bench.results import RunEvent
from tests.bench.report.measured import entry, killed, result

RAFT, PBFT, HOTSTUFF = "raft (crashes)", "pbft (Byzantine)", "hotstuff (Byzantine)"


def drawn(*runs):
    return {plot.name: plot for plot in plots_of(result(*runs))}


@pytest.fixture(scope="module")
def sweep():
    return drawn(*(killed(engine, n, rate) for engine in ("raft", "hotstuff") for n in (7, 4) for rate in (2e3, 1e3)))


def points(axes):
    return {each.get_label(): each.lines[0].get_xydata().tolist() for each in axes.containers}


def test_each_plot_names_its_axes_with_units_and_its_engines(sweep):
    assert list(sweep) == ["timeline", "latency-throughput", "throughput", "pauses", "messages", "bytes"]
    for plot in sweep.values():
        label = plot.canvas.axes[0].get_ylabel()
        assert ("log scale" in label) == (plot.canvas.axes[0].get_yscale() == "log")
        assert label.replace(", log scale", "").endswith(("(ms)", "(payloads/s)", "(per decision)"))
        assert plot.canvas.axes[-1].get_xlabel() in ("time (s)", "validators (log scale)", "throughput (payloads/s)")
        assert [text.get_text() for text in plot.canvas.legends[0].texts][:2] == [RAFT, HOTSTUFF]


def test_a_chain_under_several_loads_is_a_curve_of_medians(sweep):
    axes = sweep["latency-throughput"].canvas.axes[0]
    assert axes.get_title() == "7 validators"
    assert points(axes) == {RAFT: [[900, 38], [1800, 48]], HOTSTUFF: [[900, 66], [1800, 76]]}
    across, upright = (each.get_segments()[0].tolist() for each in axes.containers[0].lines[2])
    assert (across, upright) == ([[700, 38], [1000, 38]], [[900, 19], [900, 76]])


def test_ordering_and_spreading_are_apart_and_no_zero_is_hidden(sweep):
    ordering, spreading, other = sweep["messages"].canvas.axes[::2]
    assert (points(ordering)[RAFT], points(spreading)[RAFT]) == ([[4, 32], [7, 98]], [[4, 12], [7, 21]])
    assert other.get_ylim()[0] == 0


def test_a_timeline_marks_its_events_and_invents_no_latency_in_a_pause(sweep):
    throughput, latency, _ = sweep["timeline"].canvas.axes[::4]
    assert list(latency.lines[0].get_xdata()) == [0, 1, 1, 2, 2, 3]
    assert list(latency.lines[0].get_ydata()) == pytest.approx([10, 10, nan, nan, 900, 900], nan_ok=True)
    assert {y for x, y in throughput.collections[0].get_paths()[0].vertices if x == 0} == {1400, 2000}
    (mark,) = throughput.child_axes[0].get_xticklabels()
    assert (mark.get_text(), mark.get_position()[0]) == ("kill n0", 1.1)


def test_a_large_sweep_has_several_pages_of_timelines():
    plots = drawn(*(killed("raft", n, rate) for n in (4, 7, 16) for rate in (10, 20)))
    titles = [" ".join(axes.get_title().split()) for axes in plots["timeline-2"].canvas.axes[:2]]
    assert titles == [f"16 validators, {rate} payloads/s offered" for rate in (10, 20)]


def test_curves_name_their_engine_and_variant_and_the_figure_its_protocol():
    runs = [
        killed("hotstuff", 4, rate, protocol="Jolteon", block_size=size, options={"leaders": "round_robin"})
        for size in (2_000, 8_000)
        for rate in (10, 20)
    ]
    canvas = drawn(*runs)["latency-throughput"].canvas
    assert [*points(canvas.axes[0])] == [f"{HOTSTUFF}, blocks of {size} bytes" for size in ("2,000", "8,000")]
    footer = " ".join(canvas.get_supxlabel().split())
    assert footer.startswith("bftkit 1.0; real processes on one machine; 4 validators, 128 bytes")
    assert "; hotstuff with leaders=round_robin is Jolteon" in footer


def test_depths_are_an_axis_and_the_majority_is_a_curve():
    kinds = [("raft", False), ("raft", True), ("pbft", False)]
    runs = [killed(engine, 4, depth=d, majority=each, blocks_per_s=5 * d) for engine, each in kinds for d in (4, 1)]
    axes = drawn(*runs)["depth"].canvas.axes[0]
    assert points(axes) == {name: [[1, 5], [4, 20]] for name in (RAFT, f"{RAFT}, majority", PBFT)}


@pytest.mark.parametrize("sizes", [[None], [2_000, 8_000]])
def test_curves_that_coincide_stay_visible(sizes):
    runs = [killed(name, n, block_size=size) for name in ("raft", "pbft") for size in sizes for n in (4, 7)]
    plots = drawn(*runs)
    for below, above in combinations((each.lines[0] for each in plots["throughput"].canvas.axes[0].containers), 2):
        assert below.get_marker() != above.get_marker() or below.get_markersize() > above.get_markersize()
        assert below.get_color() == above.get_color() or below.get_linewidth() > above.get_linewidth()
    lines = [each for each in plots["timeline"].canvas.axes[0].lines if each.get_label()[0] != "_"]
    for below, above in combinations(sorted(lines, key=lambda each: each.get_zorder()), 2):
        assert below.get_linestyle() != above.get_linestyle()
        assert below.get_linewidth() > above.get_linewidth()


@pytest.mark.parametrize(("caveat", "words"), [("capped", "the cap"), ("saturated_generator", "the generator")])
def test_a_point_that_the_load_has_limited_is_marked(caveat, words):
    plots = drawn(killed("raft", 4, 1000), killed("raft", 4, 2000, warnings=[caveat]))
    (marks,) = (line for line in plots["latency-throughput"].canvas.axes[0].lines if words in line.get_label())
    assert marks.get_xydata().tolist() == [[1800, 36]]
    assert [
        words in " ".join(each.get_text().split()) for each in plots["throughput"].canvas.axes[0].get_yticklabels()
    ] == [False, True]


def overlapping_labels(plot):
    """Return the pairs of texts that overlap in a drawn plot, and the texts that leave it."""
    drawn_texts, draw = {}, Text.draw

    def note(text, renderer):
        if text.get_visible() and text.get_text():
            drawn_texts[text] = text.get_window_extent(renderer).padded(-0.5)
        draw(text, renderer)

    with matplotlib.style.context(STYLE, after_reset=True), pytest.MonkeyPatch.context() as patch:
        plot.canvas.draw_without_rendering()
        patch.setattr(Text, "draw", note)
        plot.canvas.draw_without_rendering()
    boxes, inside = [(text.get_text(), box) for text, box in drawn_texts.items()], plot.canvas.bbox.padded(1)
    assert len(boxes) > 5
    outside = [text for text, box in boxes if inside.count_contains(box.corners()) < 4]
    return outside + [(one[0], other[0]) for one, other in combinations(boxes, 2) if one[1].overlaps(other[1])]


@pytest.mark.quick("settings3")
@pytest.mark.full
@pytest.mark.parametrize(
    "settings",
    [
        [{"validators": n} for n in (4, 7, 10, 13, 16, 31, 50, 64, 80, 90, 100)],
        [{"validators": n, "rate": rate} for n in (4, 7, 100) for rate in (1e5, 2e5, 4e5)],
        [
            {"validators": 4, "rate": rate, "block_size": size}
            for size in (14_000, 56_000, 112_000)
            for rate in (1e3, 2e3)
        ],
        [{"validators": 4, "power": power, "leader_region": "sao-paulo"} for power in ("zipf", "3:1:1:1")],
    ],
)
def test_no_labels_overlap(settings):
    events = [
        RunEvent(1.0, "equivocate", "n0"),
        RunEvent(1.3, "heal", "n0"),
        RunEvent(2.2, "swap", "hotstuff (Jolteon)"),
    ]
    runs = [replace(killed(engine, **each), events=events) for engine in ("pbft", "hotstuff") for each in settings]
    assert {name: found for name, plot in drawn(*runs).items() if (found := overlapping_labels(plot))} == {}


def test_with_one_size_a_bar_ends_at_the_median_and_each_repeat_is_a_dot():
    axes = drawn(entry([200, 100, 300]), entry([400], engine="raft", outstanding=1))["throughput"].canvas.axes[0]
    assert [bar.get_width() for bar in axes.patches] == [200, 400]
    assert [list(line.get_xdata()) for line in axes.lines if line.get_marker() == "."] == [[200, 100, 300]]
    assert [text.get_text() for text in axes.get_yticklabels()] == [
        f"{PBFT}, 6,400 outstanding",
        f"{RAFT}, 1 outstanding",
    ]


def test_a_single_run_gets_only_its_timeline():
    assert list(drawn(replace(entry([200]), timeline=killed("raft", 4).timeline))) == ["timeline"]


def test_captions_say_whom_a_fault_hit_and_which_sizes_had_a_timeout():
    runs = [
        replace(killed(engine, n), leader_timeout_ms=ms, topology=FIVE_REGIONS)
        for engine in ("pbft", "hotstuff")
        for n, ms in ((4, 1300), (7, 1300), (16, 3000))
    ]
    runs[2] = replace(runs[2], events=[RunEvent(1.0, "kill", "n14")])
    captions = {plot.name: plot.caption for plot in plots_of(result(*runs))}
    assert "16 validators: kill n14 in sao-paulo (pbft); kill n0 in virginia (hotstuff)." in captions["timeline"]
    assert "1,300 ms with 4 or 7 members (pbft, hotstuff); 3,000 ms with 16 members" in captions["pauses"]


def test_a_caption_says_which_median_an_even_number_of_repeats_has():
    assert "the lower of the two" in drawn(entry([1, 2]))["throughput"].caption


def test_simulated_plots_say_so_and_hold_no_real_run():
    simulated = entry([5], mode="simulated")
    plots = drawn(simulated, replace(simulated, engine="raft"))
    assert plots
    for name, plot in plots.items():
        assert name.startswith("simulated-")
        assert "simulated" in plot.canvas.get_supxlabel()
    with pytest.raises(ValueError, match="all in mode"):
        result(simulated, entry([5]))
