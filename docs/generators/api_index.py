"""Write the index of public names into the reference: ``python -m docs.generators.api_index``.

The index serves readers of a checkout. It follows each line ``<!-- generate api ... -->``, and the site replaces it
with the full docstrings.
"""

import inspect
import os
import re
from importlib import import_module
from pathlib import Path

from docs.generators.api import chosen_names
from docs.generators.pages import API_INDEX, DOCS
from docs.generators.source import constant_docstrings, origin

PAGES = [DOCS / "reference" / f"{name}.md" for name in ("api", "chain-api", "engine-api", "ops-api", "testing")]
_MINOR = re.compile(
    r"bftkit\.core\.(block_tree|bounds|certificate|chained_block|checkpoint|ids|leader_schedule|statement|votes)"
    r"|bftkit\.(chain\.signer|chain\.tools|testing\.campaign)\..+"
)
"""The modules whose names are listed without a sentence, as all constants are, to keep the pages short."""


def indexed(page: Path) -> str:
    """Return the text of a page with a current index."""
    return API_INDEX.sub(
        lambda found: found["marker"] + _index(page.parent, *found["words"].split()), page.read_text(encoding="utf-8")
    )


def _index(directory: Path, module: str, *choices: str) -> str:
    items, minor = [], []
    for name in chosen_names(module, *choices):
        home, own_name = origin(module, name)
        source = os.path.relpath(_source_file(home), directory).replace(os.sep, "/")
        link = f"[`{name}`]({source})"
        if own_name in constant_docstrings(home) or _MINOR.fullmatch(home):
            minor.append(link)
        else:
            items.append(f"* {link}: {first_sentence(inspect.getdoc(getattr(import_module(home), own_name)) or '')}\n")
    return "".join(items) + ("* " + ",\n  ".join(minor) + "\n" if minor else "")


def _source_file(module: str) -> Path:
    """Return the file of a module in the repository, even if the package is installed elsewhere."""
    path = DOCS.parent.joinpath("src", *module.split("."))
    return path / "__init__.py" if path.is_dir() else path.with_suffix(".py")


def first_sentence(docstring: str) -> str:
    """Return the first sentence of a docstring, as one line of Markdown."""
    paragraph = " ".join(docstring.partition("\n\n")[0].split()).replace("``", "`")
    return re.split(r"(?<=\.) (?=[A-Z`])", paragraph)[0]


if __name__ == "__main__":
    for each in PAGES:
        each.write_text(indexed(each), encoding="utf-8")
