"""Keeps the log of commits, certifies checkpoints, and brings lagging replicas up to date."""
