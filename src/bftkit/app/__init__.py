"""Run the user's application: execute committed batches, and turn typed classes into state machines.

Start with `typed/replicated.py` for what users write, and with `execution/executor.py` for how a batch is executed.
"""
