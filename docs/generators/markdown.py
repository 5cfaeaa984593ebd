"""Format help strings and descriptions as Markdown."""

import re


def escaped(text: str) -> str:
    """Escape plain text as a single line of Markdown. Backtick spans and options become code."""

    def escape(found: re.Match[str]) -> str:
        if found["option"]:
            return f"`{found[0]}`"
        return found[0] if found[0].startswith("`") else f"\\{found[0]}"

    return re.sub(r"`[^`]*`|(?P<option>(?<![\w-])--[a-z]+(?:-[a-z]+)*)|[\\*_<\[\]|&]", escape, " ".join(text.split()))


def definition(term: str, *paragraphs: str) -> str:
    """Return an entry of a definition list; empty paragraphs are left out."""
    return f"{term}\n: " + "\n\n  ".join(filter(None, paragraphs)) + "\n"
