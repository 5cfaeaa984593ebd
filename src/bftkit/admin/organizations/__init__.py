"""Found and change a cluster whose members belong to several organizations.

Start with `founding.py`. The organizations exchange only the files of `public_file.py`, the genesis, the epoch chain
and change requests.
"""
