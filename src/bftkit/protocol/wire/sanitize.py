"""Make text from peers safe to print."""


def printable(line: str) -> str:
    """Replace control characters, which a terminal might execute: peers choose their own names."""
    return "".join(character if character.isprintable() else "?" for character in line)
