"""Convert the rows of a typed application to and from JSON Lines (decision 0114).

Start with `lines.py` for the format.
"""
