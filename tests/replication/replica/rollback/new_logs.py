"""Replicas that start without a log. Each check returns what is wrong, or None; tests and mutants share them."""

from bftkit.core.inputs import Received
from bftkit.core.outputs import Send
from bftkit.core.quorum import FaultModel
from bftkit.replication.replica.messages import PeerStatus
from bftkit.replication.replica.rollback.incarnation import NO_MARK, RUN_BYTES, ProgressMark
from tests.replication.replica.parts import Host, Note, scripted_spec, settings_of

FIRST, SECOND = b"1" * RUN_BYTES, b"2" * RUN_BYTES
FIRST_MARK = ProgressMark(1, FIRST, 1, 1, log=FIRST)


def new_host(members: int = 3, fault_model: FaultModel = FaultModel.CRASH) -> Host:
    """Start a replica with an empty log."""
    return started(Host(settings_of(0, members, spec=scripted_spec(fault_model))), FIRST)


def started(host: Host, run: bytes) -> Host:
    """Start a replica whose engine sends a `Note` as soon as it may."""
    host.engine.on_start = [Send(1, Note("hello"))]
    host.start(run)
    return host


def returns(mark: ProgressMark | None) -> PeerStatus:
    return PeerStatus(0, 0, 0, receiver_mark=mark)


def vote_after_a_restart() -> str | None:
    """Restart a member of three that has one witness, while the other peer has stored no mark."""
    host = new_host()
    host.hear(1, returns(FIRST_MARK))
    later = started(host.restarted(), SECOND)
    later.hear(1, returns(FIRST_MARK))
    later.hear(2, returns(NO_MARK))
    return "it votes with one witness" if later.messages(Note) else None


def answer_before_the_disk() -> str | None:
    """Give a replica the first mark of a peer, and let its disk wait."""
    host = new_host()
    outputs = host.replica.step(Received(0, 1, PeerStatus(0, 0, 0, wants_reply=True, mark=FIRST_MARK)))
    sent = [output for output in host.gate.submit(outputs) if isinstance(output, Send)]
    return f"it sends {sent[0].message} before the mark is durable" if sent else None


def second_log_replaces_the_first() -> str | None:
    """Give a witness the mark of a second log that has grown and was restarted."""
    host = new_host()
    host.hear(1, PeerStatus(0, 0, 0, mark=FIRST_MARK))
    host.hear(1, PeerStatus(0, 0, 0, wants_reply=True, mark=ProgressMark(2, SECOND, 9, 9, log=SECOND)))
    returned = host.messages(PeerStatus)[-1][1].receiver_mark
    return None if returned == FIRST_MARK else f"it returns {returned}"
