"""The cluster client, which submits commands, runs queries, follows blocks and requests reconfigurations.

Start with `client.py` for the public API. `runtime.py` connects it to the sans-I/O protocol in `session.py`.
"""
