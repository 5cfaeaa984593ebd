"""This validator's extension. Its data is logged before the block is committed, and signed when the key may sign.

The two steps are apart because a node that has just started may not sign yet, while an application such as one for ABCI
cannot extend a block that it has committed.
"""

from collections.abc import Iterable

from bftkit.chain.formats.block import Block
from bftkit.chain.formats.extensions import (
    MAX_EXTENSION_BYTES,
    ExtensionRules,
    cometbft_extension_bytes,
    extension_bytes,
)
from bftkit.chain.formats.genesis import Genesis
from bftkit.chain.formats.messages import Extended
from bftkit.chain.formats.records import Extending
from bftkit.chain.protocol.context import Context
from bftkit.chain.protocol.events import Write
from bftkit.chain.protocol.execution import Execution


def signed_bytes(rules: ExtensionRules, genesis: Genesis, height: int, block_hash: bytes, data: bytes) -> bytes:
    """Return what a validator signs for an extension."""
    if rules.as_cometbft:
        return cometbft_extension_bytes(genesis.chain_id, height, data)
    return extension_bytes(genesis.hash, height, block_hash, data)


class OwnExtension:
    """The last extension of this validator, which is never replaced by another for the same height."""

    def __init__(self, context: Context, rules: ExtensionRules, logged: Extending | None) -> None:
        self._settings = context.settings
        self._outputs = context.outputs
        self._signing = context.signing
        self._clock = context.clock
        self._pace = context.pace
        self._rules = rules
        self._answered_at: dict[bytes, int] = {}
        self._last = logged
        self._signed: Extended | None = None
        self.waiting: dict[bytes, None] = {}
        """The nodes that get it once the key has answered. This one may be among them."""

    @property
    def height(self) -> int:
        """The last block that this validator has extended, or 0."""
        return 0 if self._last is None else self._last.height

    def is_due(self, execution: Execution, final_height: int) -> bool:
        """Return whether the executed block needs an extension. No leader needs one if a later block is final."""
        block = execution.block
        if block is None or block.height <= self.height or block.height < final_height:
            return False
        return self._settings.key in execution.state.validators and self._rules.applies(block.height)

    def keep(self, block: Block, value: object, problem: str | None) -> None:
        """Log what `extend` has returned, or an empty extension if it has failed."""
        data = value if isinstance(value, bytes) else b""
        if not isinstance(value, bytes):
            problem = problem or f"extend must return bytes, not {type(value).__name__}"
        elif len(data) > MAX_EXTENSION_BYTES:
            problem, data = f"extend has returned {len(data):,} bytes, but the limit is {MAX_EXTENSION_BYTES:,}", b""
        if problem is not None:
            self._outputs.report("extension-failed", f"{problem}; the extension for block {block.height} is empty")
        self._last = Extending(block.height, block.hash, data)
        self._signed = None
        self.waiting = {}
        self._answered_at = {}
        self._outputs.append(Write(self._last))

    def signed(self, receivers: Iterable[bytes]) -> Extended | None:
        """Return the signed extension, or None if the receivers must wait for the key."""
        last = self._last
        if last is not None and self._signed is None:
            data = signed_bytes(self._rules, self._settings.genesis, last.height, last.block_hash, last.data)
            if (signature := self._signing.signature(data)) is None:
                self.waiting |= dict.fromkeys(receivers)
                return None
            self._signed = Extended(last.height, (last.data, signature))
        return self._signed

    def take_request(self, peer: bytes) -> bool:
        """Return whether to answer a peer. The last answer, which is far longer than a request, may be on its way."""
        now = self._clock.now
        if peer in self._answered_at and now < self._answered_at[peer] + self._pace.timeout_ms // 2:
            return False
        self._answered_at[peer] = now
        return True

    def take_waiting(self) -> list[bytes]:
        """Remove and return the nodes that have waited for the key."""
        waiting, self.waiting = self.waiting, {}
        return list(waiting)
