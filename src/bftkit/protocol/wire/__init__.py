"""Convert between bytes and messages, sans-I/O: frames, envelopes, codecs, signatures and the handshake."""
