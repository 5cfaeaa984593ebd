"""The areas of the code (transport, replica, engine ...), and the share of a CPU profile that each takes."""

import re
from collections import Counter
from functools import cache

from bftkit.node.monitoring.cpu_profile import CpuProfile
from bftkit.plugins import installed_packages

TRANSPORT = "transport"
"""Frames to and from other members and clients, TLS included."""
CLIENTS = "clients"
"""Client and admin requests: decoding, signature checks, replies."""
PIPELINE = "pipeline"
"""Messages of other members: decoding, checks, signature verification."""
REPLICA = "replica"
"""Batches, durability, catching up; also the member, which signs and encodes messages and runs the timers."""
ENGINE = "engine"
"""The consensus protocol."""
STORAGE = "storage"
"""The write-ahead log and the snapshots."""
APPLICATION = "application"
"""Execution of committed batches: decoding, clients' signatures, the state machine."""
REST = "rest"
"""The event loop with its sockets, and all code without an area."""

AREAS = (TRANSPORT, CLIENTS, PIPELINE, REPLICA, ENGINE, STORAGE, APPLICATION, REST)

FILES = {
    "bftkit/host/network/connection.py": TRANSPORT,
    "bftkit/host/network/dialer.py": TRANSPORT,
    "bftkit/host/network/authenticator.py": TRANSPORT,
    "bftkit/host/network/listener.py": TRANSPORT,
    "bftkit/host/network/memory.py": TRANSPORT,
    "bftkit/host/network/outbox.py": TRANSPORT,
    "bftkit/host/network/socket_stream.py": TRANSPORT,
    "bftkit/host/network/tcp.py": TRANSPORT,
    "bftkit/host/network/tls_stream.py": TRANSPORT,
    "bftkit/protocol/wire/framing.py": TRANSPORT,
    "bftkit/replication/member/requests.py": CLIENTS,
    "bftkit/node/frontend/client_frames.py": CLIENTS,
    "bftkit/node/frontend/client_listener.py": CLIENTS,
    "bftkit/node/frontend/admin_handler.py": CLIENTS,
    "bftkit/node/frontend/local_reads.py": CLIENTS,
    "bftkit/replication/member/accounts.py": PIPELINE,
    "bftkit/replication/member/ingress.py": PIPELINE,
    "bftkit/replication/member/signature_pipeline.py": PIPELINE,
    "bftkit/replication/replica/message_validation.py": PIPELINE,
    "bftkit/replication/member/member.py": REPLICA,
    "bftkit/node/driver.py": REPLICA,
    "bftkit/replication/member/egress.py": REPLICA,
    "bftkit/replication/replica/": REPLICA,
    "bftkit/node/body_cache.py": STORAGE,
    "bftkit/host/storage/": STORAGE,
    "bftkit/node/apply_loop.py": APPLICATION,
    "bftkit/app/execution/external_state.py": APPLICATION,
    "bftkit/app/execution/executor.py": APPLICATION,
    "bftkit/app/execution/sessions.py": APPLICATION,
}
"""Area by file or folder. Code that serves several areas, such as codecs and keys, is not listed: it counts for its
caller."""

_FILE_OF_CALL = re.compile(r"\(([^()]*):\d+\)(?:;|$)")


def shares_by_area(profile: CpuProfile) -> dict[str, float]:
    """Return the share of the samples in each area, 0 to 1.

    A sample counts for the innermost of its calls that belongs to an area.
    """
    areas = FILES | {f"{package.replace('.', '/')}/": ENGINE for package in installed_packages()}

    @cache
    def area_of(file: str) -> str | None:
        # The longest path is the most specific one: a file comes before its folder.
        return areas.get(max((path for path in areas if file.startswith(path)), key=len, default=""))

    samples = Counter[str]()
    for stack, count in profile.stacks.items():
        inward = map(area_of, reversed(_FILE_OF_CALL.findall(stack)))
        samples[next(filter(None, inward), REST)] += count
    return {area: samples[area] / max(1, profile.samples) for area in AREAS}
