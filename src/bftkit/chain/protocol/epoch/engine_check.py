"""Check what an engine returns, before the host acts on any of it.

A Struct does not check the types of its fields, and the encoder accepts far more than the decoder. So whatever goes
into the log is decoded here, as it will be after a restart. A faulty engine then fails at once, and leaves no record
that would keep the directory from opening. Each check raises an exception, for which `Ordering` blames the engine.
"""

from collections.abc import Callable
from functools import cache
from typing import Any, Final

import msgspec

from bftkit.chain.formats.records import Step
from bftkit.core.bounds import Name
from bftkit.core.codec import Codec
from bftkit.core.engine import EngineSpec, EngineStatus
from bftkit.core.ids import DECODE_ERRORS, canonical
from bftkit.core.log import BlockRef, Commit
from bftkit.core.outputs import (
    Broadcast,
    CancelTimer,
    EngineOutput,
    Persist,
    Reject,
    ReportEquivocation,
    Send,
    SetTimer,
    ValidateBlock,
)
from bftkit.errors import MalformedMessage

MAX_STEP_BYTES: Final = 63 << 20
"""Maximum size of what one step persists. A record of the write-ahead log holds 64 MiB."""

_decoder_of: Callable[[Any], msgspec.msgpack.Decoder[Any]] = cache(msgspec.msgpack.Decoder)
_COMMITS: Final[Codec[Commit]] = Codec(Commit)
_REFERENCES: Final[Codec[BlockRef]] = Codec(BlockRef)
_STEPS: Final = msgspec.msgpack.Decoder(Step)


class EngineCheck:
    """The checks for one engine in a group with this number of members."""

    def __init__(self, spec: EngineSpec, members: int) -> None:
        try:
            msgspec.convert(spec.version, Name)  # the header of each logged block has it
        except msgspec.ValidationError as error:
            raise ValueError(f"invalid version: {error}") from error
        self._records = _decoder_of(spec.records)
        self._members = members

    def outputs(self, returned: object) -> list[EngineOutput]:
        """Return the outputs of one step, if all of them have the declared types."""
        if not isinstance(returned, list | tuple):
            raise TypeError(f"a step must return a list of outputs, not {returned!r:.200}")
        return [self._output(output) for output in returned]

    def _output(self, output: object) -> EngineOutput:
        match output:
            case Broadcast():
                return output  # a message is checked when it has its signature
            case Send() if self._is_member(output.to):
                return output
            case Persist():
                return output  # `step` checks the encoded record
            case Commit():
                return _read_back(_COMMITS, output)
            case ValidateBlock(position=int()):
                return ValidateBlock(output.position, _read_back(_REFERENCES, output.block))
            case SetTimer(timer=str(), delay_ms=int(), jitter_ms=int()) if output.jitter_ms >= 0:
                return output
            case CancelTimer(timer=str()):
                return output
            case Reject(reason=str()) if self._is_member(output.sender):
                return output
            case ReportEquivocation() if self._is_member(output.evidence.signer):
                return output
        raise ValueError(f"invalid output {output!r:.200}")

    def step(self, step: Step) -> None:
        """Check that a restart could read a step, with each of the engine's records in it."""
        if len(data := canonical(step)) > MAX_STEP_BYTES:
            raise ValueError(f"the records of one step have {len(data):,} bytes, more than {MAX_STEP_BYTES:,}")
        try:
            for record in _STEPS.decode(data).record.records:
                self._records.decode(record)
        except DECODE_ERRORS as error:
            raise ValueError(f"a record or a signed statement could not be read back: {error}") from error

    def view(self, view: object, leader: object) -> None:
        """Check the engine's view and leader."""
        if not isinstance(view, int) or view < 0:
            raise ValueError(f"invalid view {view!r:.200}")
        if leader is not None and not self._is_member(leader):
            raise ValueError(f"invalid leader {leader!r:.200}")

    def named(self, blocks: object) -> list[BlockRef]:
        """Return the blocks that the engine extends, if they are references."""
        if not isinstance(blocks, list | tuple):
            raise TypeError(f"`extends` must return a list of blocks or None, not {blocks!r:.200}")
        return [_read_back(_REFERENCES, block) for block in blocks]

    def status(self, status: EngineStatus) -> EngineStatus:
        """Return the engine's report, if its fields have the declared types."""
        return msgspec.convert(msgspec.structs.asdict(status), EngineStatus)

    def _is_member(self, index: object) -> bool:
        return isinstance(index, int) and 0 <= index < self._members


def _read_back[T](codec: Codec[T], value: T) -> T:
    try:
        return codec.decode(codec.encode(value))
    except MalformedMessage as error:
        raise ValueError(f"{value!r:.200} could not be read back: {error}") from error
