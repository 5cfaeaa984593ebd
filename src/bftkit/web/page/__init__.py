"""The live page: its files in `static`, the record of the cluster that it shows, and its controls."""
