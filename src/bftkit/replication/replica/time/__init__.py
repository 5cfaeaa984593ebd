"""Agreed time: the clock readings that batches carry, and empty batches for the timers of the application."""
