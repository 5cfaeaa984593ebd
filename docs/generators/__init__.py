"""What the site adds to the Markdown pages while it is built. All of it is text, and none of it needs Sphinx."""
