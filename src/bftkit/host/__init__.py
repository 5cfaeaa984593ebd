"""The interface to the host: storage, networking, configuration files, clocks, logging and event loops.

Start with `storage/interface.py`, `network/transport.py` and `config/loader.py`. All differences between operating
systems are in `platform.py`.
"""
