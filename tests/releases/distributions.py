"""A program that checks sdist, wheel and SBOM in a directory against the checkout; `nox -s package` runs it."""

import json
import sys
import tarfile
import zipfile
from pathlib import Path

from packaging.metadata import Metadata
from packaging.utils import canonicalize_name

from tests.house.sources import PRODUCT, ROOT, project, text_files


def check(dist: Path) -> None:
    name = f"bftkit-{project()['project']['version']}"
    with zipfile.ZipFile(dist / f"{name}-py3-none-any.whl") as wheel:
        packed = {path: wheel.read(path) for path in wheel.namelist()}
    with tarfile.open(dist / f"{name}.tar.gz") as sdist:
        assert sdist.extractfile(f"{name}/PKG-INFO").read() == packed[f"{name}.dist-info/METADATA"]

    # This raises for every field that the packaging standards do not allow. Hatchling has checked the classifiers.
    metadata = Metadata.from_email(packed[f"{name}.dist-info/METADATA"], validate=True)
    assert metadata.description and metadata.description_content_type == "text/markdown"
    assert f"{name}.dist-info/licenses/LICENSE" in packed

    sources = {
        (path.relative_to(ROOT / directory).as_posix(), path.read_bytes())
        for directory in PRODUCT
        for path in text_files()
        if path.is_relative_to(ROOT / directory)
    }
    installed = {(path, content) for path, content in packed.items() if ".dist-info/" not in path}
    different = sorted({path for path, _ in sources ^ installed})
    assert not different, f"the wheel and the checkout differ in {different}"

    sbom = json.loads((dist / f"{name}.cdx.json").read_bytes())
    assert sbom["metadata"]["component"]["version"] == str(metadata.version)
    required = {canonicalize_name(requirement.name) for requirement in metadata.requires_dist}
    unlisted = required - {component["name"] for component in sbom["components"]}
    assert not unlisted, f"the SBOM lacks {unlisted}"


if __name__ == "__main__":
    check(Path(sys.argv[1]))
