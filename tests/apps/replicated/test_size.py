"""The layer of replicated classes stays small."""

from tests.chain.test_size import code_lines
from tests.house.sources import ROOT


def test_the_package_has_at_most_12_500_code_lines():
    assert 0 < code_lines((ROOT / "src/bftkit/apps/replicated").rglob("*.py")) <= 12_500
