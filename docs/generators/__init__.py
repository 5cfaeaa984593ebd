"""Text generators that expand the Markdown pages at build time, independently of Sphinx. Start with `pages.py`."""
