"""Append records to a write-ahead log, and recover it after a crash."""
