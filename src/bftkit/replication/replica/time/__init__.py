"""Agreed time: the clock readings that timestamp batches, and the empty batches that trigger application timers.

Start with `readings.py`.
"""
