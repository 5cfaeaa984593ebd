"""Puts client requests into batches, and brings the body of each batch to every replica."""
