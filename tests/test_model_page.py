"""The page of the model tells of each rule that `nox -s model` breaks, and the model knows them all."""

import ast
import re
from pathlib import Path

import noxfile

PAGE = Path(noxfile.MODEL).with_name("swap-model.md")


def test_each_broken_rule_has_its_place_in_the_page_the_traces_and_the_model():
    rows = re.findall(r"^\| `([A-Z_]+)` \|", PAGE.read_text(encoding="utf-8"), re.MULTILINE)
    assert rows == list(noxfile.BROKEN)
    traces = re.findall(r"^\[([A-Z_]+)\]\n.", noxfile.TRACES.read_text(encoding="utf-8"), re.MULTILINE)
    assert traces == list(noxfile.BROKEN)
    names = re.findall(r"#(?:ifdef|ifndef|if|elif)\b.*?([A-Z_]{3,})", noxfile.MODEL.read_text(encoding="utf-8"))
    assert set(names) - {"BYZANTINE", "SIGNERS"} == set(noxfile.BROKEN)


def test_every_function_that_the_model_names_is_there():
    comments = "".join(re.findall(r"/\*.*?\*/", noxfile.MODEL.read_text(encoding="utf-8"), re.DOTALL))
    mentions = re.findall(r"((?:\w+/)+\w+\.py)(?:, (\w+)(?:\.(\w+))?)?", comments)
    assert len(mentions) > 10
    for module, *names in mentions:
        tree = ast.parse((noxfile.ROOT / "src" / "bftkit" / module).read_text(encoding="utf-8"))
        known = {node.name for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.ClassDef)}
        assert set(filter(None, names)) <= known, module
