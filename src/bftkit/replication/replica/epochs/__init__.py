"""Ends an epoch of the group and starts the next one, with another engine or other members."""
