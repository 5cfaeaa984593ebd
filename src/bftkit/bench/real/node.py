"""The files and the node of a benchmark that runs a replicated class."""

import pickle
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from pkgutil import resolve_name

from bftkit.apps.replicated.http.config import HttpConfig
from bftkit.apps.replicated.http.server import serve
from bftkit.apps.replicated.http.tokens import TokenFile
from bftkit.apps.replicated.loading import load_application
from bftkit.apps.replicated.node.node import Node
from bftkit.bench.load.workload import OwnClass, Ycsb
from bftkit.bench.plan import ACCOUNT
from bftkit.bench.real.messages import HOST
from bftkit.bench.real.testnet import TOKEN_FILE, WORKLOAD_FILE
from bftkit.chain import ValidatorConfig
from bftkit.core.statement import PrivateKey


def write_workload(directory: Path, workload: Ycsb | OwnClass) -> str:
    """Write what all nodes of a testnet share, and return a token. Pickle keeps the types of the genesis arguments."""
    (directory / WORKLOAD_FILE).write_bytes(pickle.dumps(workload))
    return TokenFile(directory / TOKEN_FILE).add(ACCOUNT, "load")


def node_of(
    directory: Path, config: ValidatorConfig, key: PrivateKey, port: int
) -> tuple[Node, AbstractAsyncContextManager[object]]:
    """Return a node of the testnet in a directory, and its HTTP server. Enter them in this order."""
    workload = pickle.loads((directory / WORKLOAD_FILE).read_bytes())
    load_application(workload.application)  # finds the module as the load generator has, or explains the failure
    node = Node(config, key, resolve_name(workload.application)(), genesis_arguments=workload.genesis_arguments)
    return node, serve(node, HttpConfig(f"{HOST}:{port}", tokens=directory / TOKEN_FILE, max_requests=256))
