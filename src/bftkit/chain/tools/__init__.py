"""What operators do with a node's data. A validator loads these files only for a backup or a restore.

Start with `backup_file.py`, which has the format of a backup and verifies one.

* `saving.py`, `staging.py`: make a backup of a running node; turn a backup into a data directory.
* `restart.py`: check a genesis, and make the one that continues a halted chain.
* `fault_bound.py`: check that enough validators run for an engine.
* `inspection.py`: read a stopped node's blocks, and examine a log.
* `data_check.py`: whose data a directory holds, and how far its key has signed.
"""
