"""The write-ahead log: its file format, group commit and crash recovery.

Start with `log.py`.

* `recovery.py`: at a restart, distinguishing a torn log tail from corruption.
"""
