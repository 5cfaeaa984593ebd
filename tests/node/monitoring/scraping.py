"""Read one metric of a node that runs in the test's event loop."""

from bftkit import Node


def metric(node: Node, name: str, *labels: str):
    return node.runtime.metrics.request().result()[name][labels]
