"""The write-ahead log: its file format, group commit and crash recovery.

Start with `log.py`.
"""
