"""Backups for operators: save one from a cluster or from the folder of a node, and restore it into a new cluster."""
