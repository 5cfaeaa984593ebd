"""The page on signers, up to its section on HSMs, which needs SoftHSM2 and runs in `tests/outside/test_hsm.py`."""

import pytest

from tests.docs.pages import Page


@pytest.mark.processes
@pytest.mark.page("docs/operate/signer.md")
def test_a_key_moves_to_a_signer(page: Page) -> None:
    page.run(before="hsm/tokens")
    page.skip()
