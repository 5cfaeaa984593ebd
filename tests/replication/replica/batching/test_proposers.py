"""What a faulty proposer can make a replica remember, and the order and size of a correct origin's batches."""

import msgspec
from msgspec.structs import replace

from bftkit.core.ids import canonical
from bftkit.core.log import CommitEntry, CommitProof
from bftkit.core.outputs import FetchBatches
from bftkit.replication.replica.batching.mempool import MIN_FULL_COMMANDS
from bftkit.replication.replica.batching.tracks import STORED_WINDOWS
from bftkit.replication.replica.inputs import Submission
from bftkit.replication.replica.messages import Commits
from bftkit.replication.replica.records import RecordKind
from tests.replication.replica.batching.engine_view import made
from tests.replication.replica.parts import Host, body_of, settings_of


def test_a_proposer_has_one_reference_remembered_for_each_number_that_would_be_stored():
    host, model = Host(settings_of(0)), body_of("invented", origin=3).ref
    host.start()
    for size in range(1, 4):
        host.do(FetchBatches(tuple(replace(model, number=number, size=size) for number in range(1, 500)), (3,), 3))
    assert len(host.replica.dissemination.requested) == STORED_WINDOWS * host.settings.limits.open_batches


def test_requests_keep_their_order_if_their_batches_become_void_one_after_the_other():
    host = Host(settings_of(0))
    host.start()
    for number in range(3):
        host.submit(Submission(number + 1, b"%d" % number, canonical(number), 1))
    older = (body_of("before the crash", origin=0, number=number).ref for number in (1, 2, 3))
    host.hear(1, Commits(tuple(CommitEntry(ref.number, (ref,), CommitProof()) for ref in older), 3, 0))
    assert msgspec.msgpack.decode(made(host)[-1].blob) == [0, 1, 2]


def test_batches_of_slow_commands_stay_short_however_many_wait():
    host = Host(settings_of(0))
    host.start()
    host.replica.mempool.adapt_to_execution(30)
    host.submit(*(Submission(number, b"%d" % number, canonical(number), 128) for number in range(1, 200)))
    assert {body.ref.count for body in made(host)} == {MIN_FULL_COMMANDS}


def test_the_budget_of_a_proposer_survives_restarts_and_trimming():
    host = Host(settings_of(0))
    for version in range(4):
        host.start()
        body = body_of(f"version {version}", origin=3)
        host.do(FetchBatches((body.ref,), (2,), 2))
        host.hear(2, body)
        if version == 2:
            host.records = [record for record in host.records if record.kind != RecordKind.NAMED]
            host.replica.dissemination.rewrite_old_bodies(0)
            host.do()
        host = host.restarted()
    assert len(host.replica.tracks.undecided) == 2
    host.start()
    host.do(FetchBatches((body.ref,), (1,), 1))
    host.hear(1, body)
    assert len(host.replica.tracks.undecided) == 3, "another proposer has its own budget"


def test_further_versions_of_certified_batches_are_stored_only_for_the_next_position():
    host = Host(settings_of(0))
    host.start()
    bodies = [body_of(f"version {version}", origin=3) for version in range(9)]
    host.do(*(FetchBatches((body.ref,), (2,), None, position) for position, body in enumerate(bodies, 2)))
    for stored in (1, 1, 2):
        for body in bodies:
            host.hear(2, body)
        assert len(host.replica.tracks.undecided) == stored
        host.commit()
