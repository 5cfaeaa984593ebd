"""Statistics, tables, plots and HTML reports for benchmark results.

Start with `figures.py`, which defines the metrics, and `layout.py`, which formats them.
"""
