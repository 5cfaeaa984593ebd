"""Publish events when a node's TLS certificate nears expiry, is renewed, or is replaced by unusable files."""

from collections.abc import Callable

import anyio

from bftkit.host.network.certificate_watch import CertificateWatch
from bftkit.node.events import CertificateExpires, CertificateRefused, CertificateRenewed, NodeEvent


async def watch_certificate(watch: CertificateWatch | None, publish: Callable[[NodeEvent], None]) -> None:
    """Watch the node's TLS certificate until cancelled.

    If the node does not use TLS, this function returns immediately.
    """
    if watch is None:
        return
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(watch.warn, lambda at: publish(CertificateExpires(at)))
        await watch.follow(lambda at: publish(CertificateRenewed(at)), lambda why: publish(CertificateRefused(why)))
