"""A validator's durable state: the write-ahead log, the final blocks, and the files of state sync.

Start with `store.py`, which performs the state machine's writes, and `interface.py`, which is the disk below it. All
code in this package is synchronous. A validator calls the blocking functions from a thread, and the simulator runs the
same code on a simulated disk.

* `wal/`, `file_header.py`, `atomic_write.py`: the write-ahead log.
* `signers.py`: which key may use which log.
* `database.py`, `sqlite.py`, `payload_files.py`: the final blocks, and the files of large payloads.
* `snapshot_files.py`: the snapshots that a node serves or downloads.
* `files.py`, `memory.py`: a `Storage` in a directory, and one in memory.
"""
