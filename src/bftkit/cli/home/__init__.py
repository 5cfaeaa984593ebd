"""The commands that create, check, start and stop nodes.

Start with `create.py` for `init` and `testnet`, and `node.py` for `node run`. `up.py` has `up` and `down`,
`genesis.py` and `config.py` the groups of those names, and `options.py` the arguments that commands share.
"""
