"""Observers in a simulated run: their machines, their connections, and faulty ones."""
