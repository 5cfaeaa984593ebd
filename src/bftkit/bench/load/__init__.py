"""The load of real and simulated runs, and the measurement of its replies.

Start with `generator.py`. `arrivals.py` is the schedule of an open loop, and `window.py` decides which replies count
towards throughput and latency. `workload.py` and `ycsb.py` choose the calls for a replicated class.
"""
