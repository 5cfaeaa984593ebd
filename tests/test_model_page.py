"""The page of the model tells of each rule that `nox -s model` breaks, and the model knows them all."""

import ast
import re
from pathlib import Path

import noxfile

MODELS = "".join(path.read_text(encoding="utf-8") for path in (noxfile.MODEL, noxfile.TRUST_MODEL))
BROKEN = noxfile.BROKEN | noxfile.TRUST_BROKEN
PAGE = Path(noxfile.MODEL).with_name("how-a-group-changes.md")


def test_each_broken_rule_has_its_place_in_the_page_the_traces_and_the_model():
    rows = re.findall(r"^\| `([A-Z_]+)` \|", PAGE.read_text(encoding="utf-8"), re.MULTILINE)
    assert rows == list(BROKEN)
    traces = re.findall(r"^\[([A-Z_]+)\]\n.", noxfile.TRACES.read_text(encoding="utf-8"), re.MULTILINE)
    assert traces == list(BROKEN)
    names = re.findall(r"#(?:ifdef|ifndef|if|elif)\b.*?([A-Z_]{3,})", MODELS)
    assert set(names) - {"BYZANTINE", "SIGNERS", "REMOVAL"} == set(BROKEN)


def test_every_function_that_the_model_names_is_there():
    comments = "".join(re.findall(r"/\*.*?\*/", MODELS, re.DOTALL))
    mentions = re.findall(r"((?:\w+/)+\w+\.py)(?:, (\w+)(?:\.(\w+))?)?", comments)
    assert len(mentions) > 10
    for module, *names in mentions:
        tree = ast.parse((noxfile.ROOT / "src" / "bftkit" / module).read_text(encoding="utf-8"))
        known = {
            node.name
            for node in ast.walk(tree)
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
        }
        assert set(filter(None, names)) <= known, module
