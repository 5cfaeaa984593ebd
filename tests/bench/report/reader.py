"""Read an HTML report in a test."""

from html.parser import HTMLParser

VOID = {"meta", "br"}


class Reader(HTMLParser):
    """Parse a page, check that its elements are closed in order, and keep its text and elements."""

    def __init__(self, page):
        super().__init__()
        self.open, self.text, self.elements = [], "", []
        self.drawn = []
        """The texts in its plots."""
        self.feed(page)
        self.close()
        assert self.open == []

    def handle_starttag(self, tag, attrs):
        self.elements.append((tag, dict(attrs)))
        if tag not in VOID:
            self.open.append(tag)

    def handle_endtag(self, tag):
        assert self.open.pop() == tag

    def handle_data(self, data):
        self.drawn += [data] if "text" in self.open else []
        self.text += data if "style" not in self.open else ""

    def of_class(self, name):
        return [attributes for _, attributes in self.elements if attributes.get("class") == name]
