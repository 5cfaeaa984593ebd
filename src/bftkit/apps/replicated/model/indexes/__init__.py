"""Secondary indexes of tables (decision 0113).

Start with `entries`, which derives an index from the stored rows and the schema alone.

* `entries.py`: index entries and uniqueness (`backfill.py` builds a new index).
"""
