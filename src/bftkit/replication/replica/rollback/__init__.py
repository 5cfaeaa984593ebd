"""Detects a replica whose disk was emptied or restored from a backup, and keeps it from voting."""
