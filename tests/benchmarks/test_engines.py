"""`benchmarks.engines`: the pages show the saved results."""

import pytest

from benchmarks.engines import PAGES, TABLE, filled, saved


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_the_tables_of_a_page_are_those_of_the_saved_results(page):
    text = page.read_text(encoding="utf-8")
    assert TABLE.search(text)
    assert text == filled(page, saved())
