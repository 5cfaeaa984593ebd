"""Keep a write-ahead log and snapshots durable, over the small interface `Storage`.

Nothing here is asynchronous. The node calls functions that sync from a thread, and the simulator runs the same code on
a simulated disk.
"""
