"""Forked children close what they must not keep: locks, listening sockets, connections."""

import os
import socket
from pathlib import Path

import pytest

from bftkit.chain.forks import close_in_children, forget

pytestmark = pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")  # other tests leave threads


def in_child(function) -> bytes:
    """Return what a function returns in a forked child."""
    reader, writer = os.pipe()
    child = os.fork()
    if not child:
        os.write(writer, function())
        os._exit(0)
    os.waitpid(child, 0)
    answer = os.read(reader, 200)
    os.close(reader)
    os.close(writer)
    return answer


def test_a_listening_socket_and_its_duplicates_are_closed_in_a_child():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_server(("127.0.0.1", 0)) as other:
        duplicate = os.dup(server.fileno())
        file = close_in_children(server.fileno())

        def kept() -> bytes:
            return repr([os.path.samestat(os.fstat(fd), Path(os.devnull).stat()) for fd in fds]).encode()

        fds = (server.fileno(), duplicate, other.fileno())
        assert in_child(kept) == b"[True, True, False]"
        assert not os.path.samestat(os.fstat(server.fileno()), Path(os.devnull).stat())
        forget(file)
        assert in_child(kept) == b"[False, False, False]"
        os.close(duplicate)
