"""Backups at a node: serving snapshots to operators, the file of a backup, and the start from one."""
