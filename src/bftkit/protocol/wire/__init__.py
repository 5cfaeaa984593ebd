"""The sans-I/O wire protocol: frames, envelopes, codecs, signatures and the handshake.

Start with `framing.py`, then read `handshake.py`.
"""
