"""One replica around one consensus engine, as a pure state machine.

`Replica.step(input) -> outputs` hosts the engine together with the batches, the signing guard, checkpoints, catching up
and reconfigurations. `recover` builds a replica from its log, `DurabilityGate` delays its outputs until the log is
durable, and `Executor` applies decided batches exactly once.
"""
