"""Chains whose genesis lets a majority certify under Raft, and chains whose genesis does not."""

import logging

import pytest

from bftkit.chain import verify_headers
from bftkit.errors import EngineError, InvalidHeader
from bftkit.testing import LocalChain
from tests.chain.embedding.outages import lacks_quorum
from tests.chain.test_operation import until
from tests.chain.test_validator import AsyncNotary, include, until_engine
from tests.virtual_nodes import with_virtual_nodes

pytestmark = pytest.mark.anyio


def three(engine: str = "raft", **genesis) -> LocalChain:
    return LocalChain([AsyncNotary() for _ in range(3)], engine=engine, leader_timeout_ms=200, **genesis)


def logged(caplog, event: str) -> list[str]:
    return [record.detail for record in caplog.records if getattr(record, "event", "") == event]


def headers_of(application) -> list:
    return [(block.header, certificate) for block, certificate in application.final]


@with_virtual_nodes
async def test_three_raft_validators_warn_that_they_tolerate_no_crash(caplog):
    async with three() as chain:
        warnings = logged(caplog, "no-fault-tolerance")
        assert len(warnings) == 3
        assert all("tolerate no crash" in text and "majority_engines" in text for text in warnings)
        status = chain.validators[0].status()
        assert (status.trusts_validators, status.tolerated_crashes) == (False, 0)
        await include(chain, b"one")
        await chain.stop(2)
        validator = chain.validators[0]
        await until(lambda: lacks_quorum(validator) and validator.status().waiting_on == (chain.public_keys[2],))


@pytest.mark.parametrize("victim", ["leader", "follower"])
@with_virtual_nodes
async def test_three_raft_validators_survive_a_crash_if_a_majority_certifies(victim, caplog):
    caplog.set_level(logging.INFO, "bftkit.chain")
    async with three(majority_engines=["raft"]) as chain:
        status = chain.validators[0].status()
        assert (status.trusts_validators, status.tolerated_crashes, status.tolerated_byzantine) == (True, 1, 0)
        await include(chain, b"one")
        leader = chain.public_keys.index(chain.applications[0].final[0][0].proposer)
        node = leader if victim == "leader" else (leader + 1) % 3
        await chain.stop(node)
        height = await include(chain, b"two")
        await chain.start(node)
        await chain.wait_for_height(height)
    assert not logged(caplog, "no-fault-tolerance")
    assert ["trusts its validators" in text for text in logged(caplog, "epoch")] == [True] * 4
    headers = headers_of(chain.applications[node])
    assert len(headers[-1][1].votes) == 2
    assert verify_headers(chain.genesis, headers, allow_majority=True).header.height == height
    with pytest.raises(InvalidHeader, match="majority"):
        verify_headers(chain.genesis, headers)


@pytest.mark.parametrize("depth", [1, 4])
@with_virtual_nodes
async def test_a_majority_chain_is_swapped_through_all_engines_and_back(depth, caplog):
    async with three(majority_engines=["raft"], depth=depth) as chain:
        await include(chain, b"first")
        for engine in ("pbft", "hotstuff", "raft"):
            chain.configure(engine)
            await until_engine(chain, engine)
            await include(chain, engine.encode())
            for validator in chain.validators.values():
                status = validator.status()
                assert status.trusts_validators == (engine == "raft") == status.tolerated_crashes
        assert len(logged(caplog, "no-fault-tolerance")) == 2 * 3
        await chain.stop(2)
        height = await include(chain, b"last")
    headers = headers_of(chain.applications[0])
    swaps = [certificate for _, certificate in headers if certificate.result.next_engine]
    assert [len(certificate.votes) for certificate in swaps] == [3, 3, 3]
    assert verify_headers(chain.genesis, headers, allow_majority=True).header.height == height


async def test_a_byzantine_engine_cannot_be_a_majority_engine():
    with pytest.raises(EngineError, match="must not be in majority_engines"):
        async with three("pbft", majority_engines=["pbft"]):
            pass


@with_virtual_nodes
async def test_capitals_that_have_no_effect_cause_a_warning(caplog):
    async with three(majority_engines=["Raft"]) as chain:
        assert not chain.validators[0].status().trusts_validators
        assert logged(caplog, "unknown-engine")[0].endswith("has no effect; write raft in a new genesis")
