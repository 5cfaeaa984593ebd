"""Make text from peers safe to print."""


def printable(line: str) -> str:
    """Replace control characters in untrusted text so that a terminal does not interpret them."""
    return "".join(character if character.isprintable() else "?" for character in line)
