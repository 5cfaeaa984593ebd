"""Backups: the file format, serving snapshots to operators, and starting from a backup.

Start with `file.py`.
"""
