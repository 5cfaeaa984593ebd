"""Execute committed batches against the application's state, running each client command at most once.

Like `bftkit.core`, this package is pure: its behaviour depends only on the log. Start with `state_machine.py` for the
application interface, then read `executor.py`.
"""
