"""Compare all that a client accepts with the reference execution, for truth and for freshness."""

from collections import Counter
from hashlib import sha256
from typing import Any, cast

from bftkit import Replicated, Table, command, emit, query
from bftkit.app.execution.blocks import BlockHeader, BlockSummary, block_body
from bftkit.app.execution.command_proof import CommandProof
from bftkit.app.typed.row_proof import RowEvidence
from bftkit.client.receipt import Receipt
from bftkit.core.batch import CommittedBatch
from bftkit.testing.checks.safety import Violation
from bftkit.testing.sim.world import World


class Notes(Replicated):
    rows: Table[str, int]

    @command
    def put(self, key: str, value: int) -> int:
        before, self.rows[key] = self.rows.get(key, 0), value
        emit(b"put %d" % value)
        return before

    @query
    def get(self, key: str) -> int:
        return self.rows.get(key, 0)


class Reference:
    """Records the blocks of a world's reference machine. `since` is always `known` at the start of a call."""

    def __init__(self, world: World) -> None:
        self._machine, self._execute = world.reference, world.reference.execute
        cast(Any, world.reference).execute = self._record
        self.blocks: dict[int, tuple[BlockSummary, bytes]] = {}
        self._results: dict[bytes, tuple[int, Any]] = {}
        self.known = 0
        """Height of the newest command whose result any client has accepted."""
        self.counts = Counter[str]()

    def _record(self, batch: CommittedBatch) -> list[Any]:
        results, runner = self._execute(batch), self._machine._runner
        body = block_body(batch, results, runner.hook_failures, runner.emitted)
        self.blocks[batch.height] = BlockSummary(BlockHeader.of(batch), sha256(body).digest(), len(body)), body
        self._results |= {each: (batch.height, result) for each, result in zip(batch.commands, results, strict=True)}
        return results

    def _expect(self, kind: str, is_true: bool, is_fresh: bool = True) -> None:
        if not (is_true and is_fresh):
            raise Violation(f"a client accepts a {'stale' if is_true else 'forged'} {kind}")
        self.counts[f"{kind}s"] += 1

    def result(self, sent: bytes, receipt: Receipt, since: int) -> None:
        self._expect("result", self._results.get(sent) == (receipt.height, receipt.result), receipt.height > since)
        self.known = max(self.known, receipt.height)

    def read(self, request: bytes, answer: bytes, since: int) -> None:
        heights = range(max(self.blocks, default=0), -1, -1)
        height = next((each for each in heights if self._machine.accepts(request, answer, each)), -1)
        self._expect("read", height >= 0, height >= since)

    def block(self, height: int, block: tuple[BlockSummary, bytes]) -> None:
        """Compare header, commands, results and events."""
        self._expect("block", self.blocks.get(height) == block)

    def row_proof(self, evidence: RowEvidence, since: int) -> None:
        proved = evidence.checkpoint.checkpoint
        is_true = proved.height in self.blocks and proved.state_root == self._machine.root_at(proved.height)
        self._expect("row proof", is_true, proved.height >= since)

    def command_proof(self, proof: CommandProof) -> None:
        height, _ = self._results.get(proof.command.command, (None, None))
        self._expect("command proof", height == proof.batch.path.height)
