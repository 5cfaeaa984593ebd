"""What the site generates is complete, and its links work wherever a text is included."""

import dataclasses
import re
from collections import Counter
from importlib import import_module
from inspect import isclass
from pathlib import Path

import click
import msgspec
import pytest

from bftkit import errors, load_engine
from bftkit.cli import main
from docs.generators import api, api_index, command_line, configuration
from docs.generators.markdown import escaped
from docs.generators.pages import DOCS, GENERATE, complete
from docs.generators.source import constant_docstrings, origin


def generated(page: str) -> str:
    path = DOCS / "reference" / page
    return complete(path, path.read_text(encoding="utf-8"))


# --- The reference ----------------------------------------------------------------------------------------------------


def test_every_public_name_is_described_once():
    requests = [line.split() for page in DOCS.rglob("*.md") for line in GENERATE.findall(page.read_text("utf-8"))]
    described = Counter(
        origin(words[0], name) for kind, *words in requests if kind == "api" for name in api.chosen_names(*words)
    )
    packages = ["bftkit", *(f"bftkit.{name}" for name in ("chain", "apps.replicated", "apps.replicated.batteries"))]
    packages += ["bftkit.testing"]
    public = {origin(package, name) for package in packages for name in api.chosen_names(package)}
    public |= {(errors.__name__, name) for name in api.chosen_names(errors.__name__) if isclass(getattr(errors, name))}
    assert public - set(described) == set(), "add these to a line `<!-- generate api ... -->` in docs/reference"
    assert [name for name, count in described.items() if count > 1] == []
    for module, name in described:
        assert name in constant_docstrings(module) or getattr(import_module(module), name).__doc__, name


@pytest.mark.parametrize("page", api_index.PAGES, ids=lambda page: page.name)
def test_the_index_for_a_checkout_is_current(page):
    text = page.read_text(encoding="utf-8")
    assert text == api_index.indexed(page), "run `python -m docs.generators.api_index`"
    sources = re.findall(r"\]\((\S+\.py)\)", text)
    assert sources
    assert [path for path in sources if not (page.parent / path).is_file()] == []
    assert ".py)" not in generated(page.name)


def test_the_index_has_the_first_sentence():
    assert api_index.first_sentence("Runs `a.B`\nin ``with``. It ends.\n\nMore.") == "Runs `a.B` in `with`."


def test_a_choice_of_no_name_is_an_error():
    with pytest.raises(ValueError, match="no public name for 'Nod'"):
        api.describe("bftkit", "Nod")


def test_an_imported_constant_has_its_docstring():
    assert ".. py:data:: REGISTER\n\n   " in api.describe("bftkit.testing", "REGISTER")


@pytest.mark.parametrize(
    ("signature", "shown"),
    [
        ("(*args, **kwargs)", ""),
        ("(f: ~a.B[~P], *args: ~typing.~P, **kwargs: ~typing.~P)", "(f: a.B[P], *args: P.args, **kwargs: P.kwargs)"),
        ("(a=<factory>, b=<function one>, *, c, d=<class 'x.Sum'>)", "(a=..., b=one, *, c, d=Sum)"),
        ("(a=<function <lambda>>, b=lambda x: x)", "(a=..., b=lambda x: x)"),
        (f"(a=1, b={bytes(32)!r})", "(a=1, b=...)"),
    ],
)
def test_a_signature_becomes_readable(signature, shown):
    assert api.readable_signature(signature) == shown


def test_a_key_has_its_default_and_its_values():
    page = generated("configuration.md")
    entries = dict(re.findall(r"^(`.*)\n: ((?:.+\n|\n  )+)", page, re.MULTILINE))
    assert "At least 1, at most 3600000." in entries["`heartbeat_ms = 100`"]
    assert '"jolteon", "three\\_chain"' in entries['`rules = "jolteon"`']
    assert {"`chain_id` (required)", "`listen` (optional)", "`seeds = []`", "`clock_drift_ms = 500`"} <= set(entries)


def test_every_key_and_every_option_is_described():
    expected = [field.name for kind in configuration.FILES.values() for field in dataclasses.fields(kind)]
    for engine in ("raft", "pbft", "hotstuff", "minimmit"):
        expected += [field.name for field in msgspec.structs.fields(load_engine(engine).options_type)]
    described = re.findall(r"^`(\w+).*\n: ", generated("configuration.md"), re.MULTILINE)
    assert Counter([*described, *configuration.NOT_LISTED]) == Counter(expected)


def test_every_verb_is_described_with_its_options():
    sections = dict(re.findall(r"^#+ bftkit (.*)\n((?:(?!#).*\n)*)", command_line.verbs(), re.MULTILINE))
    assert [name for name in sections if " " not in name] == main.cli.list_commands(click.Context(main.cli))
    assert "bftkit check-app [OPTIONS] MODULE:CLASS" in sections["check-app"]
    assert "`--commands FILE`\n: " in sections["check-app"]


def test_the_exit_codes_are_those_of_the_command():
    codes = re.findall(r"^\| (\d) \|", generated("command-line.md"), re.MULTILINE)
    assert list(map(int, codes)) == [main.FINE, main.CHECK_FAILED, main.USAGE, main.UNREACHABLE, main.UNSAFE]


def test_plain_text_is_not_taken_for_markdown():
    assert escaped("a*b  <c>\n`d_*` --dry-run e--f") == r"a\*b \<c> `d_*` `--dry-run` e--f"


# --- Links, included files, contents ----------------------------------------------------------------------------------


@pytest.fixture
def docs(tmp_path) -> Path:
    files = {
        "docs/inside/design.md": "# Design\n\nThis page is [DESIGN.md](../../DESIGN.md).\n\n[Back](index.md)\n",
        "docs/inside/index.md": "",
        "DESIGN.md": "# Title\nSee [how](docs/how.md#top), and [RULES.md](RULES.md).",
        "docs/how.md": "",
        "RULES.md": "",
        "examples/bank.py": "",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text, encoding="utf-8")
    return tmp_path.resolve() / "docs"


@pytest.mark.parametrize(
    ("written", "built"),
    [
        ("[a](../DESIGN.md#b)", "[a](inside/design.md#b)"),
        ("[`a`](inside)", "[`a`](inside/index.md)"),
        ("[the\nrules](../RULES.md)", "the\nrules (`RULES.md` in the repository)"),
        ("[`examples/`](../examples)", "`examples`"),
        ("[a](../examples/bank.py)", None),
        ("[a](../missing.md)", None),
        ("[a](https://example.org/RULES.md) [b](#c)", None),
        ("`a[0](../RULES.md)`\n```text\n[a](../RULES.md)\n```", None),
    ],
)
def test_a_link_works_on_the_site_or_becomes_text(docs, written, built):
    assert complete(docs / "how.md", written, docs) == (built or written)


def test_an_included_file_keeps_its_links(docs):
    page = docs / "inside" / "design.md"
    built = complete(page, page.read_text(encoding="utf-8"), docs)
    assert built == "# Design\n\nSee [how](../how.md#top), and `RULES.md`.\n\n[Back](index.md)\n"


def test_the_links_of_an_index_are_its_contents(docs):
    built = complete(docs / "inside" / "index.md", "[z](z.md) [other](../how.md) [a](design.md) [z](z.md#b)", docs)
    assert built.endswith("```{toctree}\n:hidden:\n\nz.md\ndesign.md\n```\n")
