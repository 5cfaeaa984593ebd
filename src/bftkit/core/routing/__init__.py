"""The path of received messages to the workers. Start with `pipeline.py`, which joins the other two modules.

* `shard_router.py`: the sharded message router.
* `channel.py`: the bounded priority channel of each shard.
"""
