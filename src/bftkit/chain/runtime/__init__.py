"""Run the state machine with an event loop, threads and worker processes. Start with `driver.py`."""
