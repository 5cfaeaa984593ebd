"""The bounds on what trace notes can cost a member, broken on purpose."""

from tests.mutants.runner import Mutant, answering, fails, rewriting
from tests.node.monitoring import test_traces
from tests.replication.member import test_ingress

MUTANTS = (
    Mutant(
        "traces: notes have no rate",
        "A client or member may fill a node's memory with trace contexts.",
        "bftkit.node.monitoring.traces:MemberTraces._admits",
        answering(True),
        fails(test_traces.test_the_clients_have_one_rate_and_each_member_has_its_own),
    ),
    Mutant(
        "traces: notes are passed on at any rate",
        "A client may have its member send so many notes that the others throttle that member.",
        "bftkit.node.monitoring.traces:MemberTraces._pass_on",
        rewriting("break", "pass"),
        fails(test_traces.test_a_client_cannot_make_its_member_flood_the_others),
    ),
    Mutant(
        "traces: notes never expire",
        "Notes of requests and batches that never come stay in memory.",
        "bftkit.node.monitoring.traces:LIFETIME_MS",
        lambda original: 1 << 40,
        fails(test_traces.test_notes_that_lead_nowhere_are_forgotten),
    ),
    Mutant(
        "traces: a member's notes are free",
        "A member may keep another one busy with TRACE frames, and pays for none.",
        "bftkit.replication.member.ingress:Ingress._take_frame",
        rewriting("self._rate_limiter.charge(peer, processing_us(len(frame.payload)))", "pass"),
        fails(test_ingress.test_a_trace_note_goes_to_the_driver_unread_and_is_charged),
    ),
)
