"""The replica: a pure state machine that hosts one consensus engine.

This package owns batching, the signing guard, checkpoints, catch-up and reconfiguration. Start with `replica.py`, which
defines `Replica.step(input) -> outputs`. `recovery.py` rebuilds a replica from its log, and `durability_gate.py` delays
its outputs until the log is durable.
"""
