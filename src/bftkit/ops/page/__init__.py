"""A read-only page that shows nodes in a browser. It sees them only through `/status` and `/events`.

`observer.py` asks the nodes, `timeline.py` turns their events into entries, `overview.py` makes the document that the
page draws, and `server.py` serves that document and the files in `static`.
"""
