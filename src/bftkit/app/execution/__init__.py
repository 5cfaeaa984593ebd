"""Execute committed batches: each client command once, in its session, on the application's state.

Like `bftkit.core`, this package is pure. What it does depends on the log alone.
"""
