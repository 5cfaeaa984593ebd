"""Run an ABCI application of Tendermint 0.34 or CometBFT 0.38 on a `bftkit.chain.Validator`, with any engine.

Start with `application.py`, which turns the validator's calls into ABCI requests.

* `messages.py`, `client.py`: the protobuf messages, and the socket protocol.
* `rounds.py`: the order of `PrepareProposal`, `ProcessProposal` and `FinalizeBlock`.
* `state.py`, `store.py`: what the nodes agree on besides the application's state, and its database.
* `header.py`, `hashes.py`: a block's header in CometBFT's form, and its hashes.
* `evidence.py`: the time and the powers of an offence.
* `handshake.py`, `snapshots.py`: how a node continues after a restart, or starts from a snapshot.
* `genesis.py`, `home.py`: CometBFT's genesis, and the node's files.
* `node.py`, `rpc`: the running node, and its RPC server.
"""

from bftkit.apps.abci.messages import Request, Response

__all__ = ["Request", "Response"]
