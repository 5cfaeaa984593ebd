"""A replicated class on a simulated chain, with the production application, state, mempool and barrier.

Start with `schedule.py`, which draws a random run. A test that scripts its own calls and faults uses `world.py`.

* `node.py`: one machine, with the tasks that `Node` runs in its event loop.
* `callers.py`, `attacks.py`: callers that retry; what Byzantine validators do to the calls and the governance.
* `history.py`: compares what the callers have seen with the final blocks.
"""
