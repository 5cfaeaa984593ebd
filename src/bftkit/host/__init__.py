"""Access the machine: storage, the network, configuration files, clocks, logging and event loops.

Start with the interfaces `storage/interface.py` and `network/transport.py`, and with `config/loader.py`.
"""
