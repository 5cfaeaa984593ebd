"""Health checks for a node: stall detection, the event loop watchdog and process exit codes.

Start with `monitor.py`.
"""
