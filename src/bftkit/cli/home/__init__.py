"""The commands that create, check, start, watch and stop nodes.

Start with `create.py` for `init` and `testnet`, and `node.py` for `node run`. `up.py` has `up` and `down`,
`genesis.py`, `config.py` and `status.py` the commands of those names, and `options.py` the arguments that they share.
`monitoring.py` has `config monitoring`, and `deploy.py` has `config deploy`.
"""
