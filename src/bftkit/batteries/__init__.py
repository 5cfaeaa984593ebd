"""Provide ready state machines, as examples and for benchmarks."""
