"""Node software with its own blocks, database, keys, mempool and peers, which gets consensus from bftkit.

    python own_node.py init net          create four node directories
    python own_node.py run net/n0        run a node; start n1, n2 and n3 in the same way
    python own_node.py send net/n0 n1 5  pay from the account of n0

Only the class `Consensus` and a few lines near the end concern bftkit. The tutorial is docs/start/own-node.md.
"""

import argparse
import asyncio
import json
import logging
import os
import sqlite3
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from hashlib import sha256
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
import nacl.exceptions
import nacl.signing
from msgspec.structs import asdict, astuple, replace
from websockets.asyncio.client import connect
from websockets.asyncio.connection import Connection
from websockets.asyncio.server import ServerConnection, broadcast, serve
from websockets.exceptions import WebSocketException

from bftkit.chain import Block, Certificate, Executed, Genesis, ProposalContext, Validator, read_config, write_genesis

FEE, FIRST_BALANCE, FIRST_STAKE = 1, 1_000, 100
MAX_PENDING = 1_000  # a block with the whole mempool has less than the payload limit of 1 MiB
MAX_MESSAGE_BYTES = (3 << 20) + 1  # the payload limit, 2 MiB for consensus, and the channel
CONSENSUS, GOSSIP = b"c", b"g"  # the first byte of a message between peers is its channel
Hex = Annotated[str, msgspec.Meta(pattern=r"\A(?:[0-9a-f]{2}){0,64}\Z")]

# --- Keys, transactions and blocks ---


class Key:
    def __init__(self, seed: bytes) -> None:
        self.secret = nacl.signing.SigningKey(seed)
        self.public_key = bytes(self.secret.verify_key)

    def sign(self, message: bytes) -> bytes:
        return self.secret.sign(message).signature


def is_signed(public_key: bytes, message: bytes, signature: bytes) -> bool:
    with suppress(nacl.exceptions.CryptoError):
        nacl.signing.VerifyKey(public_key).verify(message, signature)
        return True
    return False


class Network(msgspec.Struct):
    """The file network.json, which is the same on every node."""

    id: str
    ports: dict[str, int]  # by public key, for n0, n1 and so on


class Transaction(msgspec.Struct, frozen=True):
    kind: Literal["transfer", "stake"]
    sender: Hex
    nonce: Annotated[int, msgspec.Meta(ge=0, le=10**15)]
    to: Hex  # the account whose balance or stake grows
    amount: Annotated[int, msgspec.Meta(ge=1, le=10**15)]
    signature: Hex = ""

    def signed_bytes(self, network: Network) -> bytes:
        return b"own-node/transaction/" + msgspec.json.encode([network.id, replace(self, signature="")])


class Body(msgspec.Struct):
    """A block: its transactions, and the sum of their fees, which the proposer pays to itself."""

    transactions: list[Transaction] = []
    reward: int = 0


class Account(msgspec.Struct):
    balance: int = 0
    stake: int = 0
    nonce: int = 0


# --- The state and the mempool ---


def rows_of(accounts: dict[str, Account]) -> list[tuple[Any, ...]]:
    return sorted((key, *astuple(account)) for key, account in accounts.items())


def state_hash(accounts: dict[str, Account]) -> bytes:
    return sha256(msgspec.json.encode(rows_of(accounts))).digest()


class Ledger:
    """Accounts in SQLite. To stay short, it reads, hashes and writes all accounts for each block."""

    def __init__(self, path: Path, network: Network, *, cheat: bool = False) -> None:
        self.network, self.cheat = network, cheat
        self.mempool: dict[tuple[int, str], Transaction] = {}  # by nonce and sender
        self.database = sqlite3.connect(path)
        self.database.execute("CREATE TABLE IF NOT EXISTS accounts (key PRIMARY KEY, balance, stake, nonce)")
        self.database.execute("CREATE TABLE IF NOT EXISTS blocks (height INTEGER PRIMARY KEY, payload)")
        if not self.accounts():
            self.store(0, b"", {key: Account(FIRST_BALANCE, FIRST_STAKE) for key in network.ports})

    def accounts(self) -> dict[str, Account]:
        return {key: Account(*values) for key, *values in self.database.execute("SELECT * FROM accounts")}

    def height(self) -> int:
        return int(self.database.execute("SELECT max(height) FROM blocks").fetchone()[0])

    def store(self, height: int, payload: bytes, accounts: dict[str, Account]) -> None:
        with self.database:  # one transaction, so that a crash cannot separate the state from its height
            self.database.executemany("REPLACE INTO accounts VALUES (?, ?, ?, ?)", rows_of(accounts))
            self.database.execute("INSERT INTO blocks VALUES (?, ?)", (height, payload))
        self.mempool = {slot: each for slot, each in self.mempool.items() if each.nonce >= accounts[each.sender].nonce}

    def apply(self, accounts: dict[str, Account], transaction: Transaction) -> bool:
        """Apply a transaction to the given accounts, or return False and leave them unchanged."""
        kind, key, nonce, to, amount, signature = astuple(transaction)
        sender, receiver = accounts.get(key, Account()), accounts.get(to, Account())
        if nonce != sender.nonce or amount + FEE > sender.balance or (kind == "stake" and not receiver.stake):
            return False
        if not is_signed(bytes.fromhex(key), transaction.signed_bytes(self.network), bytes.fromhex(signature)):
            return False
        sender.nonce += 1
        sender.balance -= amount + FEE
        if kind == "stake":
            receiver.stake += amount
        else:
            receiver.balance += amount
        accounts[to] = receiver
        return True

    def admit(self, data: bytes) -> bool:
        """Add a transaction to the mempool, and return whether it is new and valid."""
        with suppress(ValueError, msgspec.DecodeError, RecursionError):
            transaction = msgspec.json.decode(data, type=Transaction)
            slot = transaction.nonce, transaction.sender
            if (
                slot not in self.mempool
                and len(self.mempool) < MAX_PENDING
                and self.apply(self.accounts(), transaction)
            ):
                self.mempool[slot] = transaction
                return True
        return False

    def build(self) -> bytes | None:
        """Return a block with the mempool's transactions, or None if there are none."""
        accounts = self.accounts()
        chosen = [each for each in self.mempool.values() if self.apply(accounts, each)]
        reward = FEE * len(chosen) + (1_000_000 if self.cheat else 0)
        return msgspec.json.encode(Body(chosen, reward)) if reward else None

    def execute(self, payload: bytes, proposer: bytes) -> dict[str, Account] | None:
        """Return the accounts after a block, or None if the block is invalid. Nothing is stored."""
        try:
            body = msgspec.json.decode(payload or b"{}", type=Body)
        except (ValueError, msgspec.DecodeError, RecursionError):
            return None
        accounts = self.accounts()
        if body.reward != FEE * len(body.transactions) and not self.cheat:
            return None
        if not all(self.apply(accounts, each) for each in body.transactions):
            return None
        accounts[proposer.hex()].balance += body.reward
        return accounts


# --- The network ---


class Peers:
    """WebSocket connections to the nodes of network.json.

    The handshake proves who is at the other end, but plain ws:// does not protect the later messages: an attacker on
    the path can relay the handshake, and then read and forge them. Production needs wss:// with verified certificates.
    """

    def __init__(self, key: Key, network: Network) -> None:
        self.key, self.network = key, network
        self.connections: dict[bytes, Connection] = {}
        self.inbox: asyncio.Queue[tuple[bytes, bytes]] = asyncio.Queue(256)

    def peers(self) -> list[bytes]:
        return list(self.connections)

    async def send(self, peer: bytes, data: bytes) -> None:
        if connection := self.connections.get(peer):
            with suppress(WebSocketException):
                await connection.send(CONSENSUS + data)

    async def receive(self) -> tuple[bytes, bytes]:
        return await self.inbox.get()

    def gossip(self, data: bytes) -> None:
        broadcast(self.connections.values(), GOSSIP + data)

    async def handshake(self, connection: Connection) -> bytes:
        """Exchange keys and random challenges, and return the key that the peer has proved."""
        # The prefix keeps a peer from passing off a transaction or a vote as its challenge. The signature covers both
        # keys, in the order signer, verifier, so it cannot be reflected or shown to a third node.
        prefix, ours = f"own-node/handshake/{self.network.id}/".encode(), self.key.public_key + os.urandom(32)
        await connection.send(ours)
        theirs = await connection.recv(decode=False)
        peer = theirs[:32]
        if len(theirs) != len(ours) or peer.hex() not in self.network.ports or peer == self.key.public_key:
            raise ConnectionError("unknown peer")
        await connection.send(self.key.sign(prefix + ours + theirs))
        if not is_signed(peer, prefix + theirs + ours, await connection.recv(decode=False)):
            raise ConnectionError("the peer has not proved its key")
        return peer

    @asynccontextmanager
    async def open(
        self, on_gossip: Callable[[bytes], object], on_request: Callable[[str, bytes], Awaitable[str]]
    ) -> AsyncIterator[None]:
        """Listen for peers and clients, and keep dialing each peer with a higher key."""

        async def talk(connection: Connection) -> None:
            peer = await asyncio.wait_for(self.handshake(connection), 10)
            self.connections[peer] = connection
            try:
                while True:
                    message = await connection.recv(decode=False)
                    if message[:1] == GOSSIP:
                        on_gossip(message[1:])
                    elif not self.inbox.full():  # consensus tolerates lost messages
                        self.inbox.put_nowait((peer, message[1:]))
            finally:
                if self.connections.get(peer) is connection:
                    del self.connections[peer]

        async def accept(connection: ServerConnection) -> None:
            with suppress(OSError, WebSocketException):
                if connection.request and (path := connection.request.path) != "/peer":
                    await connection.send(await on_request(path, await connection.recv(decode=False)))
                else:
                    await talk(connection)

        async def dial(port: int) -> None:
            while True:
                with suppress(OSError, WebSocketException):
                    async with connect(f"ws://127.0.0.1:{port}/peer", max_size=MAX_MESSAGE_BYTES, proxy=None) as link:
                        await talk(link)
                await asyncio.sleep(0.2)

        own, ports = self.key.public_key.hex(), self.network.ports
        server = serve(accept, "127.0.0.1", ports[own], max_size=MAX_MESSAGE_BYTES, compression=None)
        async with server, asyncio.TaskGroup() as tasks:
            dialers = [tasks.create_task(dial(port)) for key, port in ports.items() if key > own]
            yield
            for dialer in dialers:
                dialer.cancel()


# --- Consensus ---


class Consensus:
    def __init__(self, directory: Path, key: Key, ledger: Ledger, peers: Peers) -> None:
        self.ledger = ledger
        self.validator = Validator(read_config(directory / "node.toml"), key, self, transport=peers)

    async def tip(self) -> int:
        return self.ledger.height()

    async def propose(self, context: ProposalContext) -> bytes | None:
        return self.ledger.build()

    async def validate(self, block: Block, pending: Sequence[Block]) -> bool:
        return self.ledger.execute(block.payload, block.proposer) is not None

    async def execute(self, block: Block) -> Executed:
        if (accounts := self.ledger.execute(block.payload, block.proposer)) is None:
            raise ValueError(f"the ordered block {block.height} is invalid")
        self.accounts = accounts
        stakes = {bytes.fromhex(key): each.stake for key, each in accounts.items() if each.stake}
        return Executed(block.height, state_hash(accounts), validators=stakes)

    async def commit(self, block: Block, certificate: Certificate) -> None:
        self.ledger.store(block.height, block.payload, self.accounts)

    async def status(self) -> dict[str, Any]:
        await self.validator.barrier()  # catch up with every payment that any node has reported
        status = self.validator.status()
        powers = {key.hex(): power for key, power in status.validators.items()}
        return {"height": status.height, "engine": status.engine.name, "powers": powers}

    async def export(self) -> str:
        blocks = [await self.validator.block(height + 1) for height in range(self.validator.status().height)]
        proofs = [{"header": block.header, "certificate": certificate} for block, certificate in blocks]
        return json.dumps(proofs, default=lambda each: each.hex() if type(each) is bytes else asdict(each))


# --- The command line ---


def init(root: Path, port: int) -> None:
    keys = [Key(os.urandom(32)) for _ in range(4)]
    network = Network(f"coins-{os.urandom(4).hex()}", {key.public_key.hex(): port + n for n, key in enumerate(keys)})
    genesis = Genesis(network.id, {key.public_key: FIRST_STAKE for key in keys}, engine="pbft", term_ms=0)
    for number, key in enumerate(keys):
        directory = root / f"n{number}"
        directory.mkdir(0o700, parents=True)
        (directory / "secret.key").write_bytes(bytes(key.secret))
        (directory / "network.json").write_bytes(msgspec.json.encode(network))
        (directory / "node.toml").write_text('engine = "pbft"\n')
        write_genesis(genesis, directory / "genesis.toml")


async def run(directory: Path, key: Key, network: Network, *, cheat: bool) -> None:
    ledger, peers = Ledger(directory / "ledger.sqlite", network, cheat=cheat), Peers(key, network)
    consensus = Consensus(directory, key, ledger, peers)

    def admit(data: bytes) -> bool:
        if is_new := len(data) < 1_000 and ledger.admit(data):
            peers.gossip(data)
            consensus.validator.wake()
        return is_new

    async def answer(path: str, data: bytes) -> str:
        if path == "/submit":
            return json.dumps(admit(data))
        if path == "/export":
            return await consensus.export()
        return json.dumps(await consensus.status() | {"accounts": ledger.accounts()}, default=asdict)

    async with consensus.validator, peers.open(admit, answer):
        while True:  # only the leader makes blocks, and it may have missed the first gossip
            await asyncio.sleep(1)
            for transaction in ledger.mempool.values():
                peers.gossip(msgspec.json.encode(transaction))


async def call(options: argparse.Namespace, key: Key, network: Network) -> None:
    """Act as a client of the directory's node, and as the wallet of its account."""
    own, names = key.public_key.hex(), {f"n{number}": each for number, each in enumerate(network.ports)}

    async def ask(path: str, data: bytes = b"") -> Any:
        async with connect(f"ws://127.0.0.1:{network.ports[own]}{path}", max_size=None, proxy=None) as connection:
            await connection.send(data)
            return json.loads(await connection.recv())

    status = await ask("/status")
    if options.command == "export":
        print(json.dumps(await ask("/export"), indent=1))
    elif options.command == "status":
        print(f"height {status['height']}, engine {status['engine']}")
        for name, each in names.items():
            print(f"{name}: balance {status['accounts'][each]['balance']}, power {status['powers'][each]}")
    else:
        nonce, to = status["accounts"][own]["nonce"], names.get(options.to, options.to) or own
        unsigned = Transaction("stake" if options.command == "stake" else "transfer", own, nonce, to, options.amount)
        transaction = replace(unsigned, signature=key.sign(unsigned.signed_bytes(network)).hex())
        if not await ask("/submit", msgspec.json.encode(transaction)):
            raise SystemExit("the node refused the transaction")
        while (status := await ask("/status"))["accounts"][own]["nonce"] == nonce:
            await asyncio.sleep(0.1)
        print(f"final at height {status['height']}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    subparsers = parser.add_subparsers(dest="command", required=True)
    commands = {name: subparsers.add_parser(name) for name in ("init", "run", "send", "stake", "status", "export")}
    for command in commands.values():
        command.add_argument("directory", type=Path)
    commands["init"].add_argument("--port", type=int, default=27300, help="the first of four ports")
    commands["run"].add_argument("--cheat", action="store_true", help="propose blocks that mint money")
    commands["send"].add_argument("to", help="n0 to n3, or a public key")
    for name in ("send", "stake"):
        commands[name].add_argument("amount", type=int)
    options = parser.parse_args(namespace=argparse.Namespace(to=""))
    if options.command == "init":
        init(options.directory, options.port)
        return
    key = Key((options.directory / "secret.key").read_bytes())
    network = msgspec.json.decode((options.directory / "network.json").read_bytes(), type=Network)
    if options.command == "run":
        logging.basicConfig(format="%(levelname)s %(message)s")
        asyncio.run(run(options.directory, key, network, cheat=options.cheat))
        return
    try:
        asyncio.run(asyncio.wait_for(call(options, key, network), 30))
    except OSError as error:
        raise SystemExit(f"no answer from the node: {error!r}") from None


if __name__ == "__main__":
    main()
