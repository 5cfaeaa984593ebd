"""A node's application without a validator, whose blocks a test writes."""

from itertools import count
from types import SimpleNamespace

from bftkit import Genesis, SigningKey
from bftkit.apps.replicated import Call, Governance, Limits, encode_call
from bftkit.apps.replicated.execution.results import value_of
from bftkit.apps.replicated.model.calls import value_in
from bftkit.apps.replicated.model.machine import state_machine_of
from bftkit.apps.replicated.model.procedures import procedure_of
from bftkit.apps.replicated.node.application import ClassApplication
from bftkit.apps.replicated.node.failure_log import FailureLog
from bftkit.apps.replicated.node.founding import parse_skip
from bftkit.apps.replicated.node.state import FirstState, State
from bftkit.apps.replicated.node.transaction import Transaction, decode, decode_payload, encode_payload, sign
from bftkit.chain import EngineChoice, MemoryStorage
from bftkit.errors import TransactionRejected
from tests.apps.replicated.node.parts import KEYS, Diary

ACCOUNTS = "acme", "bank", "city", "dock"
SIGNERS = {name: SigningKey(name.encode().ljust(32)) for name in ACCOUNTS}
SECOND = SigningKey(b"second".ljust(32))
"""Another key of the first account."""
STRANGER = SigningKey(b"stranger".ljust(32))
START_MS = 1_800_000_000_000
"""A time at which a period begins."""
WRITE = encode_call(Diary.write, "a")


def genesis_with(*, app_state=(), **rules) -> Genesis:
    accounts = {name: [key.public_key.hex()] for name, key in SIGNERS.items()}
    accounts["acme"].append(SECOND.public_key.hex())
    state = {"accounts": accounts, **dict(app_state)}
    return Genesis("diary", {key.public_key: 1 for key in KEYS}, app_state=state, **rules)


class Blocks:
    """Executes and commits the blocks of a test. The first block has been made."""

    def __init__(
        self, factory=Diary, genesis=None, *, disk=None, skip=(), keep_blocks=None, is_open=True, **limits
    ) -> None:
        self.genesis, self.disk, self.now_ms = genesis or genesis_with(), disk or MemoryStorage(), START_MS
        first, machine = FirstState(Limits(**limits)), state_machine_of(factory())
        self.state = State(machine, self.genesis, first, FailureLog("test"), parse_skip(skip))
        self.application = ClassApplication(self.state, self.genesis, self.disk, lambda: self.now_ms, keep_blocks)
        self.lanes, self.engine, self.made = count(), self.genesis.engine, []
        if is_open and self.application.tip() < self.genesis.initial_height:
            self.apply(self.block(payload=self.application.propose(self.context())))

    def restarted(self, factory=Diary, genesis=None, **options) -> Blocks:
        self.state.close()
        other = Blocks(factory, genesis or self.genesis, disk=self.disk, **options)
        other.now_ms, other.lanes = self.now_ms, self.lanes
        return other

    def new_call(self, command=WRITE, *, name="", lane=None, number=1, lifetime_ms=60_000) -> Call:
        return Call(name, lane or f"lane {next(self.lanes)}", number, self.now_ms + lifetime_ms, command)

    def signed(self, *calls, account="acme", key=None) -> bytes:
        key = key or SIGNERS.get(account, STRANGER)
        return sign(Transaction(key.public_key, account, calls or (self.new_call(),)), key, self.genesis.hash)

    def context(self, offered=(), pending=()):
        height = self.state.executed.position.height + 1
        self.refused = {}
        return SimpleNamespace(
            transactions=offered, pending=pending, height=height, time_ms=self.now_ms, refuse=self.refused.__setitem__
        )

    def proposed(self, offered=(), *pending):
        payload = self.application.propose(self.context(offered, pending))
        return None if payload is None else decode_payload(payload)

    def block(self, *transactions, payload=None, evidence=()):
        height = self.state.executed.position.height + 1
        return SimpleNamespace(
            height=height,
            hash=height.to_bytes(32),
            time_ms=self.now_ms,
            header=SimpleNamespace(parent_hash=bytes(32), engine=EngineChoice(self.engine)),
            proposer=KEYS[0].public_key,
            payload=encode_payload([*transactions]) if payload is None else payload,
            evidence=[SimpleNamespace(validator=key) for key in evidence],
        )

    def accepts(self, *transactions, payload=None) -> bool:
        return self.application.validate(self.block(*transactions, payload=payload), ())

    def refusal(self, data: bytes) -> str:
        """Return why the mempool refuses a transaction, or nothing."""
        try:
            self.application.admit(self.application.check(data))
        except TransactionRejected as error:
            return str(error)
        return ""

    def apply(self, block):
        executed = self.application.execute(block)
        self.application.commit(block, None)
        self.made.append(block)
        return executed

    def run(self, *transactions, **options):
        return self.apply(self.block(*transactions, **options))

    def run_proposal(self):
        """Run the block that this node proposes without any transactions."""
        return self.run(payload=self.application.propose(self.context()))

    def outcomes(self, data: bytes) -> list:
        return self.state.outcomes(decode(data), self.now_ms)

    def call(self, method, *arguments, account="acme", key=None):
        """Run a query, or a block with one command. `executed` is that block's result."""
        procedure, command = procedure_of(method), encode_call(method, *arguments)
        if procedure.is_query:
            return value_in(procedure, self.state.query(command))
        self.executed = self.run(data := self.signed(self.new_call(command), account=account, key=key))
        if isinstance(outcome := self.outcomes(data)[0], Exception):
            raise outcome
        return value_in(procedure, value_of(outcome))

    @property
    def entries(self) -> list[str]:
        return self.call(Diary.read)

    @property
    def status(self):
        return self.call(Governance.status)
