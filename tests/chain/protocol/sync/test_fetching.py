"""Long blocks travel in pieces, over links of limited rate and from sources that fail."""

from collections import Counter
from random import Random

import pytest
from msgspec.structs import replace

from bftkit.chain.formats.block import PIECE_BYTES, Block, FinalBlock, body_hashes, hash_pieces, split_hashes
from bftkit.chain.formats.messages import (
    CODEC,
    MAX_MESSAGE_BYTES,
    MAX_REQUESTS,
    Blocks,
    FetchBlocks,
    FetchPiece,
    Missing,
    Piece,
    Status,
    has_type,
)
from bftkit.chain.protocol import events
from bftkit.testing.simulator.world import ChainWorld
from tests.chain.lone import TICK, TIMEOUT, Lone
from tests.chain.worlds import EXACT, engines

MIB = 1 << 20

BOTTLENECKS = {
    "link": lambda sender, receiver: (sender, receiver),
    "uplink": lambda sender, receiver: sender,
    "downlink": lambda sender, receiver: receiver,
    "shared": lambda sender, receiver: None,
}


class Wired(ChainWorld):
    """Messages queue at a bottleneck. The first blocks have long payloads, of which no two share a piece."""

    def __init__(self, powers, engine="pbft", *, size: int, count: int, **rules) -> None:
        super().__init__(powers, engine, EXACT, max_payload_bytes=size, can_code=False, **rules)
        self.mbit_s, self.bottleneck = 100, BOTTLENECKS["uplink"]
        self.free_at: Counter[object] = Counter()
        self.received: Counter[int] = Counter()
        for node in self.nodes:
            node.has_small_limits = False
            node.ledger.propose = lambda context: (  # type: ignore[method-assign]
                numbered(size, context.time_ms) if context.height <= count else None
            )

    def _send(self, instance, peers, data):
        assert len(data) <= MAX_MESSAGE_BYTES
        clock, send = self.environment.events, super()._send
        for node in self.nodes:
            if node.instance != instance and node.machine and (peers is None or node.key in peers):
                queue = self.bottleneck(instance, node.instance)
                self.free_at[queue] = max(clock.now_us, self.free_at[queue]) + 8 * len(data) // self.mbit_s
                self.received[node.instance] += len(data)
                clock.after(self.free_at[queue] - clock.now_us, send, instance, (node.key,), data)


def numbered(size: int, number: int = 0) -> bytes:
    return b"".join((b"%d %d" % (number, at)).ljust(PIECE_BYTES) for at in range(0, size, PIECE_BYTES))[:size]


def detached(block: Block) -> Block:
    return replace(block, payload=b"")


def pieces_of(block: Block) -> list[Piece]:
    requests = [FetchPiece(block.height, each) for each in split_hashes(block.header.piece_hashes)]
    return [Piece(each, block.payload[at * PIECE_BYTES :][:PIECE_BYTES]) for at, each in enumerate(requests)]


# --- Bytes on the wire ---


@engines
def test_each_validator_receives_a_long_block_once(engine):
    world = Wired((1, 1, 1, 1), engine, size=2 * MIB, count=2)
    world.start()
    world.expect_blocks(2)
    assert world.received.total() <= 1.05 * 3 * 2 * 2 * MIB


@pytest.mark.slow
@engines
@pytest.mark.parametrize("bottleneck", ["link", "uplink", "shared"])
@pytest.mark.parametrize(("timeout_ms", "most"), [(1_000, 1.4), (15_000, 1.05)])
def test_blocks_of_16_mib_on_100_mbit_s_cost_little_more_than_the_necessary_bytes(engine, bottleneck, timeout_ms, most):
    """The default timeout does not cover such a block, and one leader cannot lengthen it. So two blocks are wasted."""
    world = Wired((1, 1, 1, 1), engine, size=16 * MIB, count=5, timeout_ms=timeout_ms)
    world.bottleneck = BOTTLENECKS[bottleneck]
    world.start()
    world.expect_blocks(5, 100_000)
    assert world.received.total() <= most * 3 * 5 * 16 * MIB


@pytest.mark.full
def test_pieces_do_not_delay_the_heartbeats_of_raft():
    world = Wired((1, 1, 1, 1), "raft", size=16 * MIB, count=2, timeout_ms=10_000, term_ms=100_000)
    world.bottleneck, waits = BOTTLENECKS["shared"], []
    world.start()
    world.run(20_000, lambda: waits.append(world.free_at[None] - 1_000 * world.now_ms) or world.checks.height == 2)
    assert world.checks.height == 2 and max(waits) <= 300_000


def behind(size: int, count: int = 1, powers=(1, 1, 1, 1)) -> Wired:
    """Return an idle chain whose last node has not started."""
    world = Wired((*powers, 0), size=size, count=count)
    world.mbit_s, world.nodes[-1].is_retired = 10**6, True
    world.start()
    world.expect_blocks(count)
    world.nodes[-1].is_retired = False
    return world


def test_the_pieces_of_a_block_fill_a_long_link():
    class Distant(Wired):
        def _send(self, instance, peers, data):
            self.environment.events.after(125_000, super()._send, instance, peers, data)

    world = Distant((1, 1, 1, 1), size=4 * MIB, count=8, timeout_ms=10_000, term_ms=100_000, depth=1)
    world.bottleneck = BOTTLENECKS["link"]
    world.start()
    world.expect_blocks(3)
    began_ms = world.now_ms
    world.expect_blocks(4)
    assert (world.now_ms - began_ms) / 4 < 7 * 125 + 1.3 * 336  # the message delays, and the time on the wire


@pytest.mark.parametrize(
    ("size", "count", "mbit_s"),
    [
        (4 * MIB, 1, 16),
        (4 * MIB, 1, 1),
        pytest.param(100_000, 40, 1, marks=pytest.mark.full),
        pytest.param(16 * MIB, 1, 16, marks=pytest.mark.full),
    ],
)
def test_a_full_node_on_a_slow_link_gets_long_blocks_at_the_rate_of_that_link(size, count, mbit_s):
    world = behind(size, count)
    world.mbit_s, world.bottleneck = mbit_s, BOTTLENECKS["downlink"]
    world.start()
    world.expect_blocks(0, within_ms=1_000 + int(1.5 * count * size * 8 / mbit_s / 1_000))
    assert world.received[4] <= 1.5 * count * size


# --- Sources that fail ---


@pytest.mark.parametrize("fault", ["is silent", "lacks everything", "lies", "drips"])
def test_a_faulty_source_costs_little_time(fault):
    world = behind(4 * MIB)
    delay_us = Counter[int]()

    def drops(sender, receiver, message) -> bool:
        if sender != 0 or not isinstance(message, Piece | Blocks):
            return False
        if isinstance(message, Piece) and fault != "is silent":
            delay_us[0] += 240_000 * (fault == "drips")
            answers = {"lacks everything": Missing(message.request), "lies": replace(message, data=b"false")}
            event = events.Received(world.keys[0], CODEC.encode(answers.get(fault, message)))
            world.environment.events.after(delay_us[0], world.nodes[receiver].submit, event)
        return True

    world.corrupt(0)
    world.drops = drops
    world.start()
    world.expect_blocks(0, within_ms=1_000)


def test_many_light_validators_that_never_answer_get_only_their_share_of_the_time():
    lone = Lone((1_000, 1_000, 1_000, *[1] * 60))
    while lone.state.height < 20:
        for peer in range(1, 63):
            lone.machine.peers.on_status(lone.keys[peer], Status(1_000))
        lone.now += 20
        lone.step(events.Tick())
        for peer in (1, 2):
            if lone.machine.fetcher.is_asked(lone.keys[peer], FetchBlocks(lone.state.height + 1)):
                lone.hear(peer, Blocks((FinalBlock(block := lone.block(b""), lone.certificate(block, range(3))),)))
    assert lone.now <= 20 * 20 + TIMEOUT


def test_a_request_is_with_one_peer_until_that_peer_is_late():
    lone = Lone()
    for peer in (1, 2, 3):
        lone.hear(peer, Status(100))
    for elapsed_ms, count in ((TICK - 1, 1), (1, 2), (2 * TICK - 1, 2), (1, 3), (4 * TIMEOUT, 3)):
        lone.now += elapsed_ms
        lone.step(events.Tick())
        assert len(lone.receivers(FetchBlocks(1))) == count


def test_a_request_is_repeated_only_when_a_later_message_shows_that_it_is_lost():
    lone = Lone()
    lone.hear(1, Status(100))
    for _ in range(100):
        lone.now += TIMEOUT
        lone.step(events.Tick())
    assert lone.receivers(FetchBlocks(1)) == [1]
    lone.hear(1, Status(100))
    assert lone.receivers(FetchBlocks(1)) == [1, 1]


def test_a_request_spreads_ever_more_slowly_while_no_reply_arrives():
    lone = Lone((1,) * 16)
    for peer in range(1, 16):
        lone.hear(peer, Status(100))
    for _ in range(32):
        lone.now += TICK
        lone.step(events.Tick())
    assert len(lone.receivers(FetchBlocks(1))) == 6


def test_a_peer_that_lacks_what_it_claims_is_asked_once_in_a_tick():
    lone = Lone()
    lone.hear(1, Status(100))
    for _ in range(5):
        lone.hear(1, Missing(FetchBlocks(1)))
    assert lone.receivers(FetchBlocks(1)) == [1]


def test_a_peer_without_power_is_asked_although_a_validator_keeps_the_request_busy():
    lone = Lone()
    for _ in range(40):
        lone.now += TIMEOUT // 10
        lone.hear(1, Status(1_000))
        lone.hear(4, Status(1_000))
        if lone.machine.fetcher.is_asked(lone.keys[4]):
            return
        lone.hear(1, Blocks((FinalBlock(block := lone.block(b""), lone.certificate(block)),)))
    pytest.fail("the peer was never asked")


# --- Proposals ---


def long_proposal(lone: Lone, size: int = 2 * PIECE_BYTES + 1, **fields) -> Block:
    block = lone.block(numbered(size), **fields)
    lone.name(lone.propose(detached(block)))
    return block


def test_a_long_proposal_is_judged_only_when_all_its_pieces_have_come_from_the_leader():
    lone = Lone()
    lone.slow = events.Validate
    *first, last = pieces_of(block := long_proposal(lone))
    for piece in first:
        lone.hear(1, piece)
    lone.hear(1, replace(last, data=b"false"))
    assert not lone.called(events.Validate) and "does not have the requested hash" in lone.reports[0]
    lone.hear(lone.receivers(last.request)[1], last)
    assert lone.called(events.Validate) == [block] and not lone.machine.fetcher.pieces
    assert [lone.receivers(piece.request) for piece in first] == [[1], [1]]


def test_a_leader_gains_no_time_by_announcing_a_long_block():
    lone = Lone(max_payload_bytes=16 * MIB)
    block = detached(lone.block())
    lone.name(lone.propose(replace(block, header=replace(block.header, piece_hashes=Random(0).randbytes(64 * 32)))))
    lone.wait(TIMEOUT + 50)
    assert lone.suspected == [1]
    lone.change_view(2)
    assert lone.machine.watchdog.timeout_ms == TIMEOUT


def test_a_certificate_does_not_make_a_block_final_without_its_payload():
    lone = Lone()
    lone.cast(block := long_proposal(lone), 1, 2, 3)
    assert lone.state.height == 0
    for piece in pieces_of(block):
        lone.hear(lone.receivers(piece.request)[0], piece)
    assert lone.called(events.Commit) == [block]


def test_pieces_of_other_lengths_make_no_block():
    lone = Lone()
    block = lone.block(b"ab")
    block = replace(block, header=replace(block.header, piece_hashes=hash_pieces(b"a") + hash_pieces(b"b")))
    lone.name(lone.propose(detached(block)))
    for data in (b"a", b"b"):
        lone.hear(1, Piece(FetchPiece(1, hash_pieces(data)), data))
    assert not lone.called(events.Validate) and "wrong lengths" in lone.reports[0]


def test_a_payload_beyond_the_limit_is_not_fetched():
    lone = Lone(max_payload_bytes=2 * PIECE_BYTES)
    long_proposal(lone)
    assert not lone.sent(FetchPiece) and "too long" in lone.reports[0]


def test_a_block_that_nothing_needs_is_not_fetched_and_its_pieces_are_not_kept():
    lone = Lone()
    block = lone.block(numbered(3 * PIECE_BYTES))
    lone.propose(detached(block))
    lone.hear(1, pieces_of(block)[0])
    assert not lone.sent(FetchPiece) and not lone.machine.fetcher.pieces


def test_a_block_that_nothing_needs_is_not_assembled_from_known_pieces():
    lone = Lone()
    lone.propose(lone.block(piece := bytes(PIECE_BYTES), by=2))
    lone.name(lone.propose(detached(lone.block(piece + b"missing"))))
    block = lone.propose(detached(lone.block(4 * piece, by=3)))
    lone.wait(TICK)
    assert lone.machine.fetcher.pieces and lone.machine.proposals.candidates[block.hash].block == block


def test_a_header_cannot_make_a_validator_send_a_malformed_request():
    lone = Lone()
    block = detached(lone.block())
    lone.name(lone.propose(replace(block, header=replace(block.header, piece_hashes=bytes(33)))))
    assert lone.sent(FetchPiece) == [FetchPiece(1, bytes(32))]


@pytest.mark.parametrize("count", [2, 3], ids=["partly", "wholly"])
@pytest.mark.parametrize("successor", ["proposal", "final block"])
def test_the_pieces_of_a_proposal_are_not_fetched_again(successor, count):
    lone = Lone()
    for piece in pieces_of(block := long_proposal(lone))[:count]:
        lone.hear(1, piece)
    lone.change_view(2)
    lone.outputs.clear()
    if successor == "proposal":
        block = long_proposal(lone, by=2)
    else:
        lone.serve(detached(block), lone.certificate(block))
    assert lone.sent(FetchPiece) == [piece.request for piece in pieces_of(block)[count:]]


def test_a_validator_serves_the_pieces_of_an_open_block_only_to_validators():
    lone = Lone()
    piece = pieces_of(lone.propose(lone.block(numbered(2 * PIECE_BYTES))))[1]
    for peer in (2, 4):
        lone.hear(peer, piece.request)
    assert [serve.piece for serve in lone.of_kind(events.Serve)] == [piece, None]


# --- Final blocks ---


def test_the_pieces_of_final_blocks_in_memory_are_bounded():
    lone, random = Lone(), Random(0)
    ahead, blocks = Lone(signatures=lone.signatures), []
    for _ in range(10):
        block = ahead.block(b"")
        block = replace(block, header=replace(block.header, piece_hashes=random.randbytes(32 * MAX_REQUESTS)))
        blocks.append(final := FinalBlock(block, ahead.certificate(block)))
        ahead.machine.move_to(ahead.state.after(final, ahead.genesis))
    lone.hear(1, Status(100))
    lone.hear(1, Blocks(tuple(blocks)))
    assert [block.height for block in lone.machine.catch_up.detached()] == [1, 2]


def test_one_further_run_of_blocks_is_fetched_while_the_application_executes_the_last():
    lone = Lone()
    ahead, blocks = Lone(signatures=lone.signatures), []
    for _ in range(6):
        block = ahead.block(b"")
        blocks.append(FinalBlock(block, ahead.certificate(block)))
        ahead.serve(block)
    lone.slow = events.Execute
    lone.hear(1, Status(100))
    lone.hear(1, Blocks(tuple(blocks[:3])))
    lone.hear(1, Blocks(tuple(blocks[3:])))
    assert (lone.sent(FetchBlocks), lone.state.height) == ([FetchBlocks(1), FetchBlocks(4)], 3)
    lone.release()
    assert (lone.sent(FetchBlocks)[2:], lone.machine.execution.height) == ([FetchBlocks(7)], 6)


def test_a_detached_final_block_must_match_the_rest_of_its_header():
    lone = Lone()
    block = lone.block(b"payload")
    lone.serve(replace(detached(block), evidence=(lone.evidence(1, 1),)), lone.certificate(block))
    assert "does not match its header" in lone.reports[0] and not lone.sent(FetchPiece)


def test_a_reply_is_about_as_long_as_a_piece_whatever_the_payloads():
    lone = Lone()
    for size in (100_000, 100_000, 100_000, MIB, 10):
        lone.serve(lone.block(numbered(size, lone.height)))
    data = lone.store.reply(FetchBlocks(1))
    assert len(data) <= PIECE_BYTES
    assert [len(final.block.payload) for final in CODEC.decode(data).blocks] == [100_000, 0, 0, 0, 10]
    piece = pieces_of(lone.store.read(4)[0].block)[2]
    assert CODEC.decode(lone.store.reply(piece.request)) == piece
    for request in (FetchBlocks(6), replace(piece.request, height=3), replace(piece.request, height=9)):
        assert has_type(lone.store.reply(request), Missing)


def test_a_damaged_piece_is_not_served():
    lone = Lone()
    lone.serve(block := lone.block(numbered(100)))
    [name] = lone.disk.list(directory := f"{lone.store.directory}/payloads")
    lone.disk.open_append(f"{directory}/{name}").write([b"!"])
    assert has_type(lone.store.reply(pieces_of(block)[0].request), Missing)
    assert "the payload of block 1 in " in lone.reports[-1]


def test_a_list_of_hashes_cannot_pass_for_a_short_payload():
    header = Lone().block(numbered(2 * PIECE_BYTES)).header
    short = replace(header, piece_hashes=body_hashes(header.piece_hashes, Lone().state.certificate, (), ())[0])
    assert short.payload_hash != header.payload_hash and len(header.payload_hash) == 32


def test_a_validator_asks_for_the_one_block_that_it_lacks_once_the_votes_have_had_a_tick_to_arrive():
    lone = Lone()
    lone.hear(1, Status(1))
    assert not lone.sent(FetchBlocks)
    for _ in range(2):
        lone.now += TICK
        lone.hear(1, Status(1))
    assert lone.receivers(FetchBlocks(1)) == [1]
