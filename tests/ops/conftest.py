"""The fixtures for all tests of the operators' tools."""

from tests.ops.networks import networks

__all__ = ["networks"]
