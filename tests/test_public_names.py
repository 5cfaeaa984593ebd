"""The public packages export what users need, and documents and examples import from them alone."""

import inspect
import pkgutil
import py_compile
import re
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

from tests.house.signatures import named_types

ROOT = Path(__file__).parent.parent
PUBLIC = ("bftkit", "bftkit.admin", "bftkit.blocking", "bftkit.testing", "bftkit.web")
ALSO = re.compile(r"bftkit\.(batteries|core)\.")
"""Ready state machines, and the vocabulary for authors of engines."""
IMPORT = re.compile(r"^[\s\"]*(?:from (bftkit(?:\.\w+)*) import|import (bftkit\.[\w.]+))", re.MULTILINE)
GUIDES = [path for name in ("start", "library", "operate", "engines") for path in (ROOT / "docs" / name).glob("*.md")]
PATHS = [ROOT / "README.md", *GUIDES, *(ROOT / "examples").rglob("*.*")]


def test_documents_and_examples_import_from_public_packages():
    texts = {path: path.read_text(encoding="utf-8") for path in PATHS if path.suffix in (".md", ".py", ".ipynb")}
    modules = {(path.name, first or second) for path, text in texts.items() for first, second in IMPORT.findall(text)}
    assert len(modules) > 10
    assert not [found for found in modules if found[1] not in PUBLIC and not ALSO.match(found[1])]


@pytest.mark.parametrize("name", PUBLIC)
def test_every_public_name_exists_and_is_described(name):
    package = import_module(name)
    for exported in package.__all__:
        value = getattr(package, exported)
        assert value.__doc__ or (not inspect.isroutine(value) and not inspect.isclass(value)), exported


def not_covered() -> dict[str, str]:
    """Return the table of the compatibility policy: for each class, the text that names its uncovered members."""
    text = (ROOT / "docs/reference/compatibility.md").read_text(encoding="utf-8")
    table = text.partition("### Members that are not covered")[2].partition("\n#")[0]
    rows = re.findall(r"^\| (`.*?) \| (.*) \|$", table, re.MULTILINE)
    return {name: members for names, members in rows for name in re.findall(r"`(\w+)`", names)}


def is_covered(place: str, exceptions: dict[str, str]) -> bool:
    owner, _, member = place.partition(".")
    listed = exceptions.get(owner, "")
    return (f"`{member}`" in listed) == listed.startswith("all")


def hidden_types() -> set[tuple[str, type]]:
    """Return the types that public signatures lead to and no public module exports, each with the place."""
    exported = [(name, getattr(package, name)) for package in map(import_module, PUBLIC) for name in package.__all__]
    batteries = pkgutil.iter_modules(import_module("bftkit.batteries").__path__, "bftkit.batteries.")
    for module in (import_module(each.name) for each in batteries):
        classes = inspect.getmembers(module, inspect.isclass)
        exported += [(name, cls) for name, cls in classes if cls.__module__ == module.__name__ and name[0] != "_"]
    seen, hidden = {id(value) for _, value in exported}, set()
    for name, value in exported:  # grows
        for place, found in named_types(value.__name__ if inspect.isclass(value) else name, value):
            if id(found) in seen:
                continue
            if ALSO.match(found.__module__):
                seen.add(id(found))
                exported.append((found.__name__, found))
            else:
                hidden.add((place, found))
    return hidden


def test_every_type_in_a_public_signature_is_exported():
    exceptions = not_covered()
    missing = [f"{place}: {found}" for place, found in hidden_types() if is_covered(place, exceptions)]
    assert not missing, "export these, or list the member in compatibility.md:\n" + "\n".join(sorted(missing))


def test_the_policy_excepts_only_members_that_lead_to_inner_parts():
    places = {place for place, _ in hidden_types()}
    for owner, listed in not_covered().items():
        assert any(place.startswith(f"{owner}.") for place in places), owner
        if not listed.startswith("all"):
            assert {f"{owner}.{member}" for member in re.findall(r"`(\w+)`", listed)} <= places


def printed_by(program: str, folder: Path = ROOT) -> str:
    """Return the output of a new process, in which no name has been used yet."""
    return subprocess.run(
        [sys.executable, "-c", program], cwd=folder, capture_output=True, text=True, check=True
    ).stdout


@pytest.mark.parametrize("name", PUBLIC)
@pytest.mark.quick("bftkit")
def test_help_shows_every_public_name(name):
    text = printed_by(f"import pydoc; print(pydoc.render_doc({name!r}, renderer=pydoc.plaintext))")
    entries = set(re.findall(r"^    (?:class |async )?(\w+)(?:\(| = )", text, re.MULTILINE))
    assert set(import_module(name).__all__) - entries == set()


@pytest.mark.parametrize("name", PUBLIC)
def test_no_name_is_hidden_by_a_module_of_the_same_name(name):
    package = import_module(name)
    assert {each.name for each in pkgutil.iter_modules(package.__path__)} & set(package.__all__) == set()


def test_importing_a_lazy_package_loads_none_of_its_parts():
    loaded = printed_by("import bftkit, bftkit.admin, bftkit.testing, sys; print(*sys.modules)").split()
    own = {name for name in loaded if name.startswith("bftkit.")}
    assert own == {"bftkit.admin", "bftkit.lazy_exports", "bftkit.testing"}


def test_an_unknown_name_is_an_attribute_error():
    with pytest.raises(AttributeError, match=r"module 'bftkit\.admin' has no attribute 'swap'"):
        _ = import_module("bftkit.admin").swap


def test_names_are_found_without_the_source_text(tmp_path):
    for module in ("__init__", "lazy_exports", "errors"):
        py_compile.compile(str(ROOT / f"src/bftkit/{module}.py"), str(tmp_path / f"bftkit/{module}.pyc"), doraise=True)
    shown = printed_by("import bftkit; print(bftkit.Rejected.__name__, bftkit.__file__)", tmp_path)
    assert shown.strip() == f"Rejected {tmp_path / 'bftkit/__init__.pyc'}"
