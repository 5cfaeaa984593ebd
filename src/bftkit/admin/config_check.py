"""Check a cluster's files offline for mismatches that would make members or clients reject each other."""

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from bftkit.admin.certificates import REFRESH_CHAIN, issuer_problem
from bftkit.admin.node_dir import has_run
from bftkit.client.config import CLIENT_DIR, CLIENT_FILE, read_client_file
from bftkit.core.authority import Grant
from bftkit.errors import ConfigurationError
from bftkit.host.config.chain_file import CHAIN_FILE, read_proved_links
from bftkit.host.config.comparison import differing_settings, ignored_limits, unusual_values
from bftkit.host.config.engines import Engines
from bftkit.host.config.errors import Problem
from bftkit.host.config.loader import GenesisConfig, NodeConfig, check_files, load_genesis
from bftkit.host.config.observer_file import OBSERVER_FILE, is_observer, load_observer_file
from bftkit.host.config.signer_file import SIGNER_FILE, load_signer_file
from bftkit.host.config.toml_file import ConfigFile
from bftkit.host.network.credentials import read_credentials, read_holder
from bftkit.node.from_files import checked_credentials, checked_start

_REFUSED = "members with different settings refuse each other"


def check_cluster_files(paths: Sequence[Path], engines: Engines) -> list[Problem]:
    """Return the problems found by `check_files`, and those in keys, certificates, epoch chains and client files.

    No file is modified. Nodes are compared with each other if they share a parent directory or are listed in `paths`.
    """
    clients = [file for path in paths for file in _client_files(path)]
    signers = [path for path in paths if (path / SIGNER_FILE).is_file()]
    signers += [path.parent for path in paths if path.name == SIGNER_FILE]
    others = [path for path in paths if path not in clients + signers and path.name not in (OBSERVER_FILE, SIGNER_FILE)]
    observers = [each for path in paths for each in (path, *sorted(path.glob("*/"))) if is_observer(each)]
    # Compare a client with its sibling nodes, or with all listed nodes if the client is listed separately.
    is_one_cluster = sum(path.is_dir() and any(path.glob(f"*/{CLIENT_FILE}")) for path in paths) <= 1

    def compare(nodes: Sequence[NodeConfig]) -> list[Problem]:
        around = {Path(node.path).parent.parent for node in nodes}
        theirs = [file for file in clients if is_one_cluster or file.absolute().parent.parent in around]
        copies = [Path(node.node.genesis) for node in nodes]
        ignored = [problem for path in paths if path.absolute() in around for problem in ignored_limits(path, copies)]
        return _Comparison(nodes, theirs, engines).problems or ignored

    alone = [problem for file in clients for problem in _Comparison((), [file], engines).problems]
    alone += [problem for path in observers for problem in _problems_of(path, partial(load_observer_file, path))]
    alone += [problem for path in signers for problem in _problems_of(path, partial(load_signer_file, path))]
    return list(dict.fromkeys([*check_files(others, engines, compare), *alone]))


def node_issuer_problem(node: NodeConfig, grant: Grant) -> str | None:
    """Return why the members would refuse a node's grant, as far as the local files show, or None."""
    founders = () if node.node.chain else node.genesis.members
    owner = next((each.authority for each in founders if each.name == grant.name), grant.authority)
    if owner != grant.authority:
        return f"authority mismatch: {grant.name} belongs to {owner}, not to {grant.authority}"
    places = Path(node.path).parent, Path(node.node.chain or node.path).parent, Path(node.node.data)
    return issuer_problem(grant, Path(node.node.genesis), places)


def may_know_later_epochs(node: NodeConfig) -> bool:
    """Return whether a node's log may hold epochs that no epoch chain on its machine has."""
    directory = Path(node.path).parent
    return has_run(directory) and not (directory.parent / CLIENT_DIR).is_dir()


def _problems_of(path: Path | str, check: Callable[[], object]) -> Sequence[Problem]:
    try:
        check()
    except ConfigurationError as error:
        return error.problems or [Problem(file=str(path), message=str(error))]
    return ()


def _client_files(path: Path) -> list[Path]:
    candidates = (path, path / CLIENT_FILE, path / CLIENT_DIR / CLIENT_FILE)
    return [file for file in candidates if file.name == CLIENT_FILE and file.is_file()]


class _Comparison:
    """Collects the configuration mismatches among the members and clients of one cluster."""

    def __init__(self, nodes: Sequence[NodeConfig], clients: Sequence[Path], engines: Engines) -> None:
        self.problems: list[Problem] = []
        self._members: dict[str, NodeConfig] = {}
        self._genesis: dict[str, tuple[str, GenesisConfig]] = {}
        self._insecure: dict[str, str] = {}
        for node in nodes:
            self.problems += _problems_of(node.path, partial(self._add_node, node))
        self.problems += differing_settings(self._genesis)
        self._compare_own_files()
        for file in clients:
            self.problems += _problems_of(file, partial(self._add_client, file, engines))

    def _add_node(self, node: NodeConfig) -> None:
        name = node.node.name
        if name in self._members:
            raise ConfigurationError(
                f"duplicate member: {self._members[name].path} also configures {name}; remove one of the two "
                "configurations"
            )
        self._members[name] = node
        if not node.node.chain:  # the settings of a member that joined later are in its chain of epochs
            self._genesis[name] = node.node.genesis, node.genesis
        in_force = checked_start(node)
        if name in self._genesis:
            self._genesis[name] = node.node.genesis, in_force
        if not node.runtime.insecure:
            grant, _ = read_holder(checked_credentials(node))
            if (problem := node_issuer_problem(node, grant)) and not may_know_later_epochs(node):
                self.problems.append(Problem(file=node.keys.tls_certificate, message=problem, suggestion=REFRESH_CHAIN))

    def _compare_own_files(self) -> None:
        """Compare the `bftkit.toml` settings that must be identical on all members."""
        self._insecure = {name: str(node.runtime.insecure).lower() for name, node in self._members.items()}
        skipped = {name: f'"{node.node.skipped_text()}"' for name, node in self._members.items()}
        for place, values in ((("runtime", "insecure"), self._insecure), (("node", "skip"), skipped)):
            for name, message in unusual_values(".".join(place), values):
                ConfigFile(Path(self._members[name].path), self.problems).note(place, message, _REFUSED)

    def _add_client(self, path: Path, engines: Engines) -> None:
        client, name = read_client_file(path), f"the client in {path.parent}"
        genesis_file = path.parent / client.genesis
        genesis = load_genesis(genesis_file, engines)
        read_proved_links(path.parent / CHAIN_FILE, genesis_file)
        if self._genesis:
            # A client uses only these settings to recognise its cluster.
            both = differing_settings({**self._genesis, name: (str(genesis_file), genesis)})
            self.problems += [
                problem
                for problem in both
                if problem.file == str(genesis_file) and problem.key.endswith((".id", ".public_key"))
            ]
        for odd, message in unusual_values("insecure", {**self._insecure, name: str(client.insecure).lower()}):
            if odd == name:
                ConfigFile(path, self.problems).note(("insecure",), message, "the members refuse this client")
        if not client.insecure:
            files = read_credentials(path.parent / client.keys)
            if unknown := issuer_problem(read_holder(files)[0], genesis_file, [path.parent]):
                self.problems.append(Problem(file=str(files.certificate), message=unknown, suggestion=REFRESH_CHAIN))
