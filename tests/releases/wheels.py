"""Check that installing needs no compiler: every locked dependency has a wheel for this Python on each platform.

Run it as ``python -m tests.releases.wheels``. It uses only `uv.lock`, so it needs no network.
"""

import re
import subprocess
import sys
import tomllib
from collections.abc import Iterable, Iterator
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


def missing_wheels(options: list[str], names: Iterable[str]) -> Iterator[str]:
    """Yield each package that uv would have to build with these options, with the Python version and platform."""
    export = ["uv", "export", "--frozen", "--no-emit-project", "--no-hashes", "--no-header", "--no-annotate", *options]
    requirements = [Requirement(line) for line in subprocess.check_output(export, cwd=ROOT, text=True).splitlines()]
    available = {
        f"{package['name']}=={package['version']}": {
            tag for wheel in package.get("wheels", ()) for tag in parse_wheel_filename(Path(wheel["url"]).name)[3]
        }
        for package in tomllib.loads((ROOT / "uv.lock").read_text(encoding="utf-8"))["package"]
    }
    version = sys.version_info[:2]
    python, abi = "{}.{}".format(*version), "cp{}{}".format(*version)
    for name in names:
        values, platforms = PLATFORMS[name]
        accepted = {*cpython_tags(version, [abi], platforms), *compatible_tags(version, abi, platforms)}
        markers = dict(zip(MARKERS, values, strict=True), python_version=python, python_full_version=f"{python}.9")
        for each in requirements:
            pin = f"{each.name}{each.specifier}"
            if (each.marker is None or each.marker.evaluate(markers)) and not accepted & available[pin]:
                yield f"{pin} has no wheel for Python {python} on {name}"


if __name__ == "__main__":
    first = re.findall(r"uv run (.*?)bftkit ", (ROOT / "README.md").read_text(encoding="utf-8"))[0]
    # grimp, which only the checks need, has no wheel for musl.
    developers = [name for name in PLATFORMS if "musl" not in name]
    missing = [f"bftkit[cli]: {each}" for each in missing_wheels(["--no-default-groups", "--extra=cli"], PLATFORMS)]
    missing += [f"the README's first command: {each}" for each in missing_wheels(first.split(), developers)]
    sys.exit("\n".join(missing) or 0)
