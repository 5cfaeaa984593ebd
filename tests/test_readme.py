"""What the README shows is run, with less to do."""

import shlex
from random import Random
from types import ModuleType

import pytest

from bftkit import Cluster, Rejected
from tests.docs.pages import ROOT, Page, blocks_of, text_of
from tests.ports import base_port

_, EXAMPLE = blocks_of(text_of("README.md"), "python")


@pytest.mark.fast
@pytest.mark.processes
@pytest.mark.page("README.md")
def test_the_readme_runs(page: Page) -> None:
    page.replacements = {
        # This test runs under nox, in the environment that uv has made.
        "pip install uv && uv run bftkit demo": "bftkit demo",
        "uv run nox": f"nox --list --noxfile {shlex.quote(str(ROOT / 'noxfile.py'))}",
        "26650": base_port(),
    }
    printed = page.run(before="bftkit bench run")
    page.steps.popleft()  # the next test runs the benchmark, which keeps all cores busy
    page.run()
    for result in ("verdict ok", "* fast -> Run the fast tests"):
        assert result in printed


@pytest.mark.processes
@pytest.mark.page("README.md")
def test_the_benchmark_of_the_readme_runs(page: Page) -> None:
    page.skip(before="bftkit bench run")
    page.run()


@pytest.mark.processes
@pytest.mark.page("docs/index.md")
def test_the_first_page_installs_the_package(page: Page) -> None:
    page.replacements = {"'.[": "'bftkit["}  # the test does not run in the checkout
    page.run()


@pytest.mark.full
@pytest.mark.anyio
async def test_the_class_of_the_example_survives_garbage_and_exceptions() -> None:
    module = ModuleType("example")
    exec(EXAMPLE, vars(module))
    garbage = [b"five", *(Random(size).randbytes(size) for size in range(1, 40))]
    async with Cluster.in_memory(4, module.Bank) as cluster:
        for command in garbage:
            with pytest.raises(Rejected, match="Bank has no such command"):
                await cluster.within(120).submit(command)
        with pytest.raises(Rejected, match="the amount must be positive"):
            await cluster.within(120).call(module.Bank.deposit, "eve", -5)
        assert [await node.within(120).call(module.Bank.deposit, "eve", 1) for node in cluster.nodes] == [1, 2, 3, 4]
