"""What the site generates is complete, and its links work wherever a text is included."""

import re
from collections import Counter
from importlib import import_module
from pathlib import Path

import click
import msgspec
import pytest

from bftkit import load_engine
from bftkit.cli import main
from bftkit.node.failpoints.registry import registered
from docs.generators import api, command_line, configuration, tables
from docs.generators.markdown import escaped
from docs.generators.pages import DOCS, GENERATE, complete
from docs.generators.source import attribute_docstrings, origin


def generated(page: str) -> str:
    path = DOCS / "reference" / page
    return complete(path, path.read_text(encoding="utf-8"))


# --- The reference ----------------------------------------------------------------------------------------------------


def test_every_public_name_is_described_once():
    requests = [line.split() for page in DOCS.rglob("*.md") for line in GENERATE.findall(page.read_text("utf-8"))]
    described = Counter(
        origin(words[0], name) for kind, *words in requests if kind == "api" for name in api.chosen_names(*words)
    )
    packages = ["bftkit", *(f"bftkit.{name}" for name in ("admin", "blocking", "core", "testing"))]
    public = {origin(package, name) for package in packages for name in import_module(package).__all__}
    assert public - set(described) == set(), "add these to a line `<!-- generate api ... -->` in docs/reference"
    assert [name for name, count in described.items() if count > 1] == []
    for module, name in described:
        assert name in attribute_docstrings(module) or getattr(import_module(module), name).__doc__, name
    batteries = {f"bftkit.batteries.{path.stem}" for path in (DOCS.parent / "src/bftkit/batteries").glob("[a-z]*.py")}
    assert batteries <= {module for module, _ in described}


def test_a_choice_of_no_name_is_an_error():
    with pytest.raises(ValueError, match="no public name for 'Nod'"):
        api.describe("bftkit", "Nod")


def test_a_renamed_class_has_its_own_and_its_inherited_members():
    members = set(re.findall(r"auto\w+:: bftkit.blocking::Client\.(\w+)", api.describe("bftkit.blocking", "Client")))
    assert {"open", "call", "submit", "public_key", "close"} <= members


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


def test_a_key_has_default_type_range_and_when_it_applies():
    page = generated("configuration.md")
    entries = dict(re.findall(r"^(`.*)\n: ((?:.+\n)+)", page, re.MULTILINE))
    assert "An integer, at least 65536, at most 4294967296. Applies: restart." in entries["`outbox_bytes = 16777216`"]
    assert "at least 0, at most 50. Applies: cluster change." in entries["`clock_drift_percent = 10`"]
    assert '"jolteon", "three\\_chain"' in entries['`rules = "jolteon"`']
    assert {"`public_key` (required)", "`min_faults` (optional)", "`peers = {}`"} <= set(entries)


def test_every_key_and_every_option_is_described():
    def keys(kind: msgspec.inspect.Type) -> list[str]:
        kind = getattr(kind, "item_type", kind)
        return [name for field in getattr(kind, "fields", ()) for name in keys(field.type) or [field.name]]

    types = [*configuration.FILES.values(), *(load_engine(name).options_type for name in ("raft", "pbft", "hotstuff"))]
    expected = [name for each in types for name in keys(msgspec.inspect.type_info(each))]
    assert Counter(re.findall(r"^`(\w+).*\n: ", generated("configuration.md"), re.MULTILINE)) == Counter(expected)


def test_every_verb_is_described_with_its_options():
    sections = dict(re.findall(r"^#+ bftkit (.*)\n((?:(?!#).*\n)*)", command_line.verbs(), re.MULTILINE))
    assert [name for name in sections if " " not in name] == main.cli.list_commands(click.Context(main.cli))
    assert "bftkit engine swap [OPTIONS] ENGINE" in sections["engine swap"]
    assert "`--option NAME=VALUE`\n: " in sections["engine swap"]


def test_the_exit_codes_are_those_of_the_command():
    codes = re.findall(r"^\| (\d) \|", generated("command-line.md"), re.MULTILINE)
    assert list(map(int, codes)) == [main.FINE, main.CHECK_FAILED, main.USAGE, main.UNREACHABLE, main.UNSAFE]


def test_every_failpoint_is_listed():
    assert re.findall(r"^\| `(.*?)`", tables.failpoints(), re.MULTILINE) == [each.name for each in registered()]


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
