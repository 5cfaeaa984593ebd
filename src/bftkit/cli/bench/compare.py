"""`bftkit bench compare`: test whether two measurements differ by more than noise."""

from pathlib import Path

import click
lazy import msgspec

from bftkit.cli.bench.files import declare_parameters
from bftkit.cli.bench.output import as_text
from bftkit.cli.help import Command
from bftkit.cli.main import CHECK_FAILED, FINE, UNSAFE
from bftkit.cli.options import EXISTING_FILE, Number, emit, html_option, json_option
lazy from bftkit.bench.report.comparison import compare, environment_differences
lazy from bftkit.bench.report.layout import comparison_layout
lazy from bftkit.bench.report.pages import comparison_page
lazy from bftkit.bench.results import read_result
lazy from bftkit.errors import ConfigurationError


@click.command("compare", cls=Command)
@click.argument("before", type=EXISTING_FILE)
@click.argument("after", type=EXISTING_FILE)
@click.option(
    "--tolerance",
    default=0.0,
    show_default=True,
    type=Number(0),
    help="Ignore differences between medians of up to this percentage.",
)
@click.option("--across-environments", is_flag=True, help="Compare even if machine or software differ.")
@click.option("--fail-on-regression", is_flag=True, help="Exit with code 1 if a metric got worse by more than noise.")
@html_option
@json_option
def compare_results(
    *,
    before: Path,
    after: Path,
    tolerance: float,
    across_environments: bool,
    fail_on_regression: bool,
    html: Path | None,
    as_json: bool,
) -> int:
    """Compare the output of `bench run --json` from BEFORE and AFTER a change, metric by metric.

    A metric counts as better or worse only if the confidence intervals do not overlap, so measure with `--repeat 3` or
    more.
    """
    declare_parameters()
    first, second = read_result(before), read_result(after)
    differences = environment_differences(first.environment, second.environment)
    if differences and not across_environments:
        raise ConfigurationError(
            f"cannot compare {before} and {after}: their environments differ in {', '.join(differences)}; use "
            "--across-environments to compare them anyway"
        )
    found = compare(first, second, tolerance / 100)
    if fail_on_regression and found.count("unknown"):
        raise ConfigurationError(
            "too few repeats to find a regression: run both measurements with `--repeat 3` or more"
        )
    counts = {verdict: found.count(verdict) for verdict in ("better", "worse", "within_noise", "unknown")}
    emit({**msgspec.to_builtins(found), **counts}, as_text(comparison_layout(found)), as_json=as_json)
    if html is not None:
        html.write_text(comparison_page(found, (before.name, after.name), first.environment), encoding="utf-8")
    if not (first.is_safe and second.is_safe):
        return UNSAFE
    return CHECK_FAILED if fail_on_regression and found.count("worse") else FINE
