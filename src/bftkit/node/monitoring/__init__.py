"""Node observability: metrics, health probes, events, traces and audit recording.

Start with `metrics.py`.
"""
