"""Run a fault plan against real processes with mutual TLS and fsync.

Progress goes to stderr, and a JSON list of reports to stdout. The exit code is 4 if a report lists `problems`. The
directory with the nodes' logs and data is then kept.
"""

import argparse
import inspect
import json
import shutil
import sys
import tempfile
from pathlib import Path

import msgspec

from tests.integration.endurance_plan import EndurancePlan
from tests.integration.fault_plan import FaultPlan
from tests.integration.kill_plan import KillPlan
from tests.integration.runner import Plan, run_plan
from tests.integration.soak_plan import SoakPlan

PLANS: dict[str, type[Plan]] = {"fault": FaultPlan, "kill": KillPlan, "soak": SoakPlan, "endurance": EndurancePlan}


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m tests.integration", description=__doc__)
    commands = parser.add_subparsers(dest="plan", required=True)
    for name, kind in PLANS.items():
        text, layout = inspect.getdoc(kind) or "", argparse.RawDescriptionHelpFormatter
        command = commands.add_parser(name, help=text.partition("\n")[0], description=text, formatter_class=layout)
        command.add_argument("--directory", type=Path, help="keep logs and data here, even after a success")
        for option, default in msgspec.structs.asdict(kind()).items():
            command.add_argument(f"--{option.replace('_', '-')}", default=default, help=f"default: {default}")
    options = parser.parse_args(arguments)
    try:
        plan = msgspec.convert(vars(options), PLANS[options.plan], strict=False)
    except msgspec.ValidationError as error:
        parser.error(str(error))
    directory = options.directory or Path(tempfile.mkdtemp(prefix=f"bftkit-{options.plan}-"))
    reports = [run_plan(variant, directory / name) for name, variant in plan.variants().items()]
    print(json.dumps(reports, indent=1))
    if any(report["problems"] for report in reports):
        return 4
    if not options.directory:
        shutil.rmtree(directory)
    return 0


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
