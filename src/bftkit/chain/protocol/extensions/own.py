"""This validator's extension. Its data is logged before the block is committed, and signed when the key may sign.

The two steps are apart because a node that has just started may not sign yet, while an application such as one for ABCI
cannot extend a block that it has committed.

Under CometBFT's rules, an application may refuse every block without a quorum of extensions, and count on the next
round for better ones. The Cosmos SDK, for one, turns the error of a price feed into an empty extension. So the data is
only a *draft* until the application itself accepts it. Otherwise the validator does not vote, and asks again, or sends
an empty extension if the chain can do without it.
"""

from collections.abc import Iterable

from bftkit.chain.formats.block import Block
from bftkit.chain.formats.extensions import (
    MAX_EXTENSION_BYTES,
    Extension,
    ExtensionRules,
    cometbft_extension_bytes,
    extension_bytes,
)
from bftkit.chain.formats.genesis import Genesis
from bftkit.chain.formats.messages import Extended
from bftkit.chain.formats.records import Extending
from bftkit.chain.formats.validator_set import ValidatorSet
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
        self._draft: Extending | None = None
        self._refused_height = 0
        self._refused_at = 0
        self.is_accepted: bool = False
        """Whether the application has accepted the last extension in this run."""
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

    def on_extended(self, block: Block, value: object, problem: str | None) -> None:
        """Make a draft of what `extend` has returned, or an empty one if it has failed."""
        data = value if isinstance(value, bytes) else b""
        if not isinstance(value, bytes):
            problem = problem or f"extend must return bytes, not {type(value).__name__}"
        elif len(data) > MAX_EXTENSION_BYTES:
            problem, data = f"extend has returned {len(data):,} bytes, but the limit is {MAX_EXTENSION_BYTES:,}", b""
        if problem is not None:
            self._outputs.report("extension-failed", f"{problem}; the extension for block {block.height} is empty")
        self._draft = Extending(block.height, block.hash, data)

    def draft(self, block: Block, validators: ValidatorSet) -> Extension | None:
        """Return the draft for a block as the application sees it, which is without a signature."""
        if self._draft is None or self._draft.height != block.height:
            return None
        key, power = validators.stakes[validators.indices[self._settings.key]]
        return Extension(block.height, block.hash, key, power, self._draft.data, b"")

    def drop_draft(self, height: int, problem: str) -> None:
        """Give up a draft that the application has refused."""
        self._draft = None
        self._refused_height, self._refused_at = height, self._clock.now
        text = f"this validator's own extension for block {height} is unusable, so it will extend the block again"
        self._outputs.report("extension-failed", f"{text}: {problem}")

    def clear_draft(self) -> None:
        """Make a refused draft empty. Leaders rely on a correct validator to send no other refused data."""
        if self._draft is not None:
            self._draft = Extending(self._draft.height, self._draft.block_hash, b"")

    def is_pausing(self, height: int) -> bool:
        """Return whether a draft was refused less than a timeout ago. A tick ends the pause."""
        return height == self._refused_height and self._clock.now < self._refused_at + self._settings.timeout_ms

    def keep_draft(self, *, is_accepted: bool) -> None:
        """Log the draft as the one extension for its height."""
        if self._draft is None:
            return
        self._last, self._draft = self._draft, None
        self.is_accepted = is_accepted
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
