"""The keys of `bftkit.toml`, the file of one node."""

import re
from pathlib import Path
from typing import Annotated, Any, Final, Literal

import msgspec

from bftkit.core.log import MIN_LOG_BYTES
from bftkit.core.membership import name_problem
from bftkit.core.skip import format_entry, parse_entry
from bftkit.host.config.schema import RELOAD, RESTART, address_rule, key, optional_address_rule, reachable_address_rule

DATA_FOLDER: Final = "data"
UNIX: Final = "unix:"
"""Begins the address of a Unix socket."""
MOST_WORKERS: Final = 256
"""Worker processes of one machine: one for each group. A single group can keep about four of them busy."""
MAX_CLIENTS: Final = 2_000
"""Default of `runtime.max_clients`: 1,000 workers, and as many that replace them."""
_PLACE = re.compile(r"((0|[1-9][0-9]{0,2}):)?[0-9]{1,18}/(-?[0-9]{1,9}|batch|reads)")


def _workers_rule(value: int | str) -> str | None:
    if isinstance(value, str) or 0 <= value <= MOST_WORKERS:
        return None
    return f'a node has from 0 to {MOST_WORKERS} workers, or "auto"'


def log_limit_rule(value: int | str) -> str | None:
    """Return why a value is no limit for the log, or None."""
    if isinstance(value, str) or MIN_LOG_BYTES <= value <= 1 << 50:
        return None
    return f'the log needs at least {MIN_LOG_BYTES} bytes (16 MiB) and at most 1 PiB; or write "auto"'


def skip_rule(value: str) -> str | None:
    """Return why a text does not name commands to skip, or None."""
    if all(_PLACE.fullmatch(place.strip()) for place in value.split(",") if place.strip()):
        return None
    return (
        'a command is named as "HEIGHT/INDEX", such as "120/3", a hook or a timer as "120/-1", a whole batch as '
        '"120/batch", and the ordered reads after it as "120/reads"'
    )


def file_rule(value: str) -> str | None:
    """Return why a text is no path, or None."""
    return None if value and "\0" not in value else "a path is missing"


def _optional_file_rule(value: str) -> str | None:
    return file_rule(value) if value else None


class NodeSection(msgspec.Struct, frozen=True, kw_only=True):
    """`[node]`: which member this node is, where it is reached, and where its files are."""

    name: Annotated[str, key("Name of the member that this node is.", RESTART, name_problem)]
    address: Annotated[
        str,
        key(
            "Where other members reach this node, host:port. The node announces it to them. Empty: its peer_address "
            "in the genesis file.",
            RESTART,
            reachable_address_rule,
        ),
    ] = ""
    listen: Annotated[
        str,
        key(
            "Where this node listens for members, host:port; host 0.0.0.0 is all interfaces. Set it behind NAT and in "
            "containers. Empty: address.",
            RESTART,
            optional_address_rule,
        ),
    ] = ""
    client_address: Annotated[
        str,
        key(
            "Where clients reach this node, host:port. Empty: the port after address, or without address its "
            "client_address in the genesis file.",
            RESTART,
            reachable_address_rule,
        ),
    ] = ""
    client_listen: Annotated[
        str,
        key(
            "Where this node listens for clients, host:port. Empty: the port after listen, or without listen "
            "client_address.",
            RESTART,
            optional_address_rule,
        ),
    ] = ""
    genesis: Annotated[str, key("Path of the genesis file.", RESTART, file_rule)] = "genesis.toml"
    chain: Annotated[
        str,
        key(
            "Path of an exported chain of epochs, for a node that joins later or has missed epochs. Empty: none.",
            RESTART,
            _optional_file_rule,
        ),
    ] = ""
    data: Annotated[str, key("Folder for the log and snapshots.", RESTART, file_rule)] = DATA_FOLDER
    has_run: Annotated[
        bool, key("Refuse to start with an empty data folder: this member has run before. Not with groups.", RESTART)
    ] = False
    failure_domain: Annotated[
        str,
        key(
            "Name of the rack or zone of this machine. `bftkit doctor` warns if too many members share one.",
            RESTART,
            lambda value: name_problem(value) if value else None,
        ),
    ] = ""
    log_level: Annotated[
        Literal["debug", "info", "warning", "error"],
        key("Least severe events that are logged: debug, info, warning or error.", RELOAD),
    ] = "info"
    skip: Annotated[
        str,
        key(
            "Log entries that are not executed, as HEIGHT/INDEX, HEIGHT/batch or HEIGHT/reads, with commas between "
            "them. Only for an entry that stops every member: the last log line of the node names it. All members "
            "need the same value, and keep it. In a sharded cluster, write GROUP:HEIGHT/INDEX.",
            RESTART,
            skip_rule,
        ),
    ] = ""
    accept_other_results: Annotated[
        bool,
        key(
            "Execute the log behind the last certified checkpoint again, and accept other results than before. Only "
            "for one start of a typed application, after its members have got different states and its program was "
            "corrected.",
            RESTART,
        ),
    ] = False

    def skipped_by_group(self) -> dict[int | None, list[str]]:
        """Return the commands in `skip` as HEIGHT/INDEX, by their group; None stands for no group."""
        found: dict[int | None, list[str]] = {}
        for group, _, place in (each.strip().rpartition(":") for each in self.skip.split(",") if each.strip()):
            found.setdefault(int(group) if group else None, []).append(place)
        return found

    def skipped_commands(self) -> frozenset[tuple[int, int]]:
        """Return height and index of each command in `skip` that names no group."""
        return frozenset(map(parse_entry, self.skipped_by_group().get(None, ())))

    def skipped_text(self) -> str:
        """Return `skip` in a form that is equal for equal sets of commands."""
        return ", ".join(format_entry(height, index) for height, index in sorted(self.skipped_commands()))


class KeysSection(msgspec.Struct, frozen=True, kw_only=True):
    """`[keys]`: paths of keys and certificates. Private keys have mode 600, or 440 as platforms mount them."""

    consensus: Annotated[str, key("Private key for consensus messages.", RESTART, file_rule)] = "keys/consensus.key"
    tls_key: Annotated[str, key("Private key for TLS connections.", RESTART, file_rule)] = "keys/certificate.key"
    tls_certificate: Annotated[str, key("Certificate for TLS connections.", RESTART, file_rule)] = (
        "keys/certificate.pem"
    )
    authority: Annotated[str, key("Certificate of the authority that signs all others.", RESTART, file_rule)] = (
        "keys/authority.pem"
    )
    operator: Annotated[
        str,
        key(
            "Private key of an operator, for a node that proposes changes of the cluster by itself, from [[epochs]]. "
            "Empty: none.",
            RESTART,
            _optional_file_rule,
        ),
    ] = ""


def signer_address_rule(value: str) -> str | None:
    """Return why a text is neither unix:PATH nor host:port, or None."""
    return file_rule(value.removeprefix(UNIX)) if value.startswith(UNIX) else address_rule(value)


def dialled_signer_rule(value: str) -> str | None:
    """Return the same as `signer_address_rule`, but accept an empty text, and refuse all interfaces."""
    return signer_address_rule(value) if value.startswith(UNIX) else reachable_address_rule(value)


def signer_address_in(folder: Path, address: str) -> str:
    """Return an address with the absolute path of its socket, if it has one."""
    return f"{UNIX}{folder.absolute() / address.removeprefix(UNIX)}" if address.startswith(UNIX) else address


class SignerSection(msgspec.Struct, frozen=True, kw_only=True):
    """`[signer]`: the signer that holds this member's keys; `bftkit signer init` fills it in."""

    address: Annotated[
        str, key("unix:PATH, or host:port. Empty: the node signs with keys.consensus.", RESTART, dialled_signer_rule)
    ] = ""
    public_key: Annotated[str, key("Public half of the member's first key, as 64 hex digits.", RESTART)] = ""
    certificates: Annotated[str, key("Folder with the files for TLS to the signer.", RESTART, file_rule)] = (
        "keys/signer"
    )


class RuntimeSection(msgspec.Struct, frozen=True, kw_only=True):
    """`[runtime]`: processes, queues and connections of this node."""

    workers: Annotated[
        int | Literal["auto"],
        key(
            f"Processes that verify signatures under load, from 0 to {MOST_WORKERS}, or auto: by the number of cores. "
            "In a sharded cluster: processes that run the groups, at least 1, or auto: one for each core.",
            RESTART,
            _workers_rule,
        ),
    ] = "auto"
    insecure: Annotated[bool, key("Connect without TLS, for tests on one machine only.", RESTART)] = False
    uvloop: Annotated[bool, key("Use the event loop uvloop where it is installed.", RESTART)] = True
    outbox_bytes: Annotated[
        int,
        key(
            "Bytes that may wait for a slow peer. Beyond that, messages for it are dropped.",
            RESTART,
            ge=65_536,
            le=1 << 32,
        ),
    ] = 16_777_216
    max_clients: Annotated[
        int,
        key(
            "Connections of clients, of which each has one to every member. Operators connect beyond it. The node "
            "takes at most a quarter of its limit of open files.",
            RESTART,
            ge=1,
            le=100_000,
        ),
    ] = MAX_CLIENTS
    max_observers: Annotated[
        int, key("Observers that this member serves at a time. Further ones follow those.", RESTART, ge=0, le=64)
    ] = 1


class MetricsSection(msgspec.Struct, frozen=True, kw_only=True):
    """`[metrics]`: the HTTP server for `/livez`, `/readyz` and `/metrics`."""

    address: Annotated[
        str, key("Address of the HTTP server, host:port. Empty: none.", RESTART, optional_address_rule)
    ] = ""


class AuditSection(msgspec.Struct, frozen=True, kw_only=True):
    """`[audit]`: the audit log, in the data folder."""

    enabled: Annotated[bool, key("Record changes of the cluster and of this node in the audit log.", RESTART)] = True
    keep_files: Annotated[
        int, key("Files of 1 MiB that are kept; the oldest is removed first. 0: all are kept.", RESTART, ge=0)
    ] = 100


class StorageSection(msgspec.Struct, frozen=True, kw_only=True):
    """`[storage]`: the limit of the log."""

    max_log_bytes: Annotated[
        int | Literal["auto"],
        key(
            "Limit of the log's size, in bytes, or auto: 512 MiB to 2 GiB by free space, or four times the state if "
            "that is more. A scarce disk lowers it. Give all members the same value.",
            RESTART,
            log_limit_rule,
        ),
    ] = "auto"

    def log_limit(self) -> int | None:
        """Return `max_log_bytes`; None for auto."""
        return None if self.max_log_bytes == "auto" else self.max_log_bytes


def _history_rule(value: int | str) -> str | None:
    return None if isinstance(value, str) or value >= 0 else 'write a number of bytes, or "all"'


class HistorySection(msgspec.Struct, frozen=True, kw_only=True):
    """`[history]`: the blocks that this node keeps for subscribers."""

    max_bytes: Annotated[
        int | Literal["all"],
        key(
            "Bytes of blocks that stay on the disk, apart from the log, or all. With 0, only the last 4 to 8 MiB stay, "
            "in memory.",
            RESTART,
            _history_rule,
        ),
    ] = 0

    def limit(self) -> int | None:
        """Return `max_bytes`; None for all."""
        return None if self.max_bytes == "all" else self.max_bytes


class NodeFile(msgspec.Struct, frozen=True, kw_only=True):
    """`bftkit.toml`; paths are relative to the file."""

    node: NodeSection
    peers: Annotated[
        dict[str, Any],
        key(
            'Addresses of other members, as name = "host:port". They are tried before those that the members '
            "announce. After all machines have moved, name one or two here.",
            RELOAD,
        ),
    ] = {}
    keys: KeysSection = KeysSection()
    signer: SignerSection = SignerSection()
    runtime: RuntimeSection = RuntimeSection()
    metrics: MetricsSection = MetricsSection()
    audit: AuditSection = AuditSection()
    storage: StorageSection = StorageSection()
    history: HistorySection = HistorySection()
