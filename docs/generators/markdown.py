"""Write texts of the program as Markdown."""

import re


def escaped(text: str) -> str:
    """Return a plain text on one line, such that Markdown shows it as it is. Backticks and options become code."""

    def escape(found: re.Match[str]) -> str:
        if found["option"]:
            return f"`{found[0]}`"
        return found[0] if found[0].startswith("`") else f"\\{found[0]}"

    return re.sub(r"`[^`]*`|(?P<option>(?<![\w-])--[a-z]+(?:-[a-z]+)*)|[\\*_<\[\]|&]", escape, " ".join(text.split()))


def definition(term: str, *paragraphs: str) -> str:
    """Return an entry of a definition list; empty paragraphs are left out."""
    return f"{term}\n: " + "\n\n  ".join(filter(None, paragraphs)) + "\n"
