"""The application layer, which executes committed batches and turns typed classes into state machines.

Start with `typed/replicated.py` for what users write, and with `execution/executor.py` for how a batch is executed.
"""
