"""Check that installing needs no compiler: every locked dependency has a wheel for each supported Python and platform.

Run it as ``python -m tests.releases.wheels 3.11 3.12 ...``. It uses only `uv.lock`, so it needs no network.
"""

import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from itertools import product
from pathlib import Path

from packaging.requirements import Requirement
from packaging.tags import compatible_tags, cpython_tags, mac_platforms
from packaging.utils import parse_wheel_filename

ROOT = Path(__file__).parents[2]
LIBCS = {
    "glibc": ["manylinux2014", *(f"manylinux_2_{minor}" for minor in range(5, 29))],
    "musl": ["musllinux_1_1", "musllinux_1_2"],
}
PLATFORMS = {
    **{
        f"Linux {machine} {libc}": (("linux", "Linux", "posix", machine), [f"{tag}_{machine}" for tag in LIBCS[libc]])
        for machine, libc in product(("x86_64", "aarch64"), LIBCS)
    },
    "macOS arm64": (("darwin", "Darwin", "posix", "arm64"), list(mac_platforms((14, 0), "arm64"))),
    "Windows x86_64": (("win32", "Windows", "nt", "AMD64"), ["win_amd64"]),
}
"""The values of `MARKERS` and the accepted platform tags, by platform."""
MARKERS = ("sys_platform", "platform_system", "os_name", "platform_machine")


def missing_wheels(options: list[str], pythons: list[str]) -> Iterator[str]:
    """Yield each package that uv would have to build with these options, with the Python version and platform."""
    export = ["uv", "export", "--frozen", "--no-emit-project", "--no-hashes", "--no-header", "--no-annotate", *options]
    requirements = [Requirement(line) for line in subprocess.check_output(export, cwd=ROOT, text=True).splitlines()]
    available = {
        f"{package['name']}=={package['version']}": {
            tag for wheel in package.get("wheels", ()) for tag in parse_wheel_filename(Path(wheel["url"]).name)[3]
        }
        for package in tomllib.loads((ROOT / "uv.lock").read_text(encoding="utf-8"))["package"]
    }
    for python, (name, (values, platforms)) in product(pythons, PLATFORMS.items()):
        version, abi = tuple(map(int, python.split("."))), f"cp{python.replace('.', '')}"
        accepted = {*cpython_tags(version, [abi], platforms), *compatible_tags(version, abi, platforms)}
        markers = dict(zip(MARKERS, values, strict=True), python_version=python, python_full_version=f"{python}.9")
        for each in requirements:
            pin = f"{each.name}{each.specifier}"
            if (each.marker is None or each.marker.evaluate(markers)) and not accepted & available[pin]:
                yield f"{pin} has no wheel for Python {python} on {name}"


if __name__ == "__main__":
    first = re.findall(r"uv run (.*?)bftkit ", (ROOT / "README.md").read_text(encoding="utf-8"))[0]
    uses = {"bftkit[cli]": ["--no-default-groups", "--extra=cli"], "the README's first command": first.split()}
    missing = [f"{use}: {each}" for use, options in uses.items() for each in missing_wheels(options, sys.argv[1:])]
    sys.exit("\n".join(missing) or 0)
