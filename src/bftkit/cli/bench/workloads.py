"""The values of `--workload`: built-in names, and workload files of YCSB."""

from collections.abc import Mapping
from itertools import product
from pathlib import Path
from typing import Any

import click
from click import get_current_context
from click.core import ParameterSource

from bftkit.cli.bench.files import reads
from bftkit.cli.bench.options import MAX_OUTSTANDING
lazy from bftkit.bench.load.workload import MAX_RECORDS, Ycsb
lazy from bftkit.bench.load.ycsb_file import WorkloadFile, read_workload

NAMES = ("signed", *(f"ycsb-{letter}" for letter in "abcdef"))


def name_or_file(text: str, parameter: click.Parameter, context: click.Context) -> str:
    """Check one value of `--workload`, and declare it as an input if it is a file."""
    if text not in NAMES:
        if not Path(text).is_file():
            raise click.BadParameter(
                f"{text!r} is not one of {', '.join(NAMES)}, nor a workload file of YCSB", context, parameter
            )
        reads(Path(text), "the workload")
    return text


def ycsb_workloads(given: Mapping[str, Any]) -> list[Ycsb]:
    """Return each workload with each of `--records` and `--distribution`, which override those of a file."""
    has_records = get_current_context().get_parameter_source("records") is ParameterSource.COMMANDLINE
    files = _files(given)
    workloads = []
    for name, records, distribution in product(given["workload"], given["records"], given["distribution"] or [None]):
        if (file := files.get(name)) is None:
            workloads.append(Ycsb(name, records, distribution))
        else:
            count = records if has_records else file.records or records
            if count > MAX_RECORDS:
                raise click.UsageError(f"{name} has {count:,} records; choose up to {MAX_RECORDS:,} with --records")
            workloads.append(Ycsb(Path(name).name, count, distribution or file.distribution, file.mix))
    return workloads


def load_in_files(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the files' `threadcount` and `target` as values of options, unless an option sets the load."""
    files = _files(given)
    if not files or given["callers"] or given["outstanding"] or given["rate"]:
        return {}
    loads = {(files[name].callers, files[name].rate) if name in files else (None, None) for name in given["workload"]}
    if len(loads) > 1:
        raise click.UsageError("the workloads differ in threadcount or target; set --callers or --rate for all of them")
    callers, rate = loads.pop()
    if (callers or 0) > MAX_OUTSTANDING:
        raise click.UsageError(f"threadcount={callers} exceeds the limit of {MAX_OUTSTANDING:,} callers")
    return {"callers": [callers] if callers else [], "rate": [float(rate)] if rate else []}


def _files(given: Mapping[str, Any]) -> dict[str, WorkloadFile]:
    return {name: read_workload(Path(name)) for name in given["workload"] if name not in NAMES}
