"""Which program a campaign runs: any change of a source is another one, and nothing else is."""

import sys

from bftkit.plugins import installed_engines
from bftkit.testing.campaign.version import digest_of_sources, installation


def test_a_digest_changes_with_names_and_contents_of_sources_only(tmp_path):
    package = tmp_path / "engine"
    (package / "phases").mkdir(parents=True)
    (package / "state.py").write_text("a = 1\n")
    (package / "phases" / "voting.py").write_text("b = 2\n")
    before = digest_of_sources([package])
    (package / "phases" / "voting.pyc").write_bytes(b"anything")
    assert digest_of_sources([package]) == before
    (package / "state.py").write_text("a = 2\n")
    after = digest_of_sources([package])
    assert after != before
    (package / "state.py").rename(package / "states.py")
    assert digest_of_sources([package]) not in (before, after)
    assert digest_of_sources([package / "states.py"]) != digest_of_sources([package])


def test_an_installation_is_python_and_the_library_with_all_its_engines():
    """A simulated group may change to any of them."""
    assert installation().startswith(f"Python 3.{sys.version_info.minor}, bftkit ")
    assert [engine for engine in installed_engines() if f", {engine} " not in installation()] == []
