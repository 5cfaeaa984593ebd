"""Evidence as ABCI reports it: with the time and the validators of the offence's own height."""

from typing import NamedTuple

from bftkit.apps.abci import messages
from bftkit.apps.abci.genesis import GenesisDocument
from bftkit.apps.abci.header import time_ns
from bftkit.apps.abci.state import State, address_of
from bftkit.apps.abci.store import Database
from bftkit.chain import Block, Evidence, ProposalContext, ValidatorSet


class Offence(NamedTuple):
    """An equivocation by a validator that had power at that height."""

    evidence: Evidence
    time_ns: int
    validators: ValidatorSet

    def fields(self) -> dict[str, object]:
        """Return the fields of a `Misbehavior` message."""
        key, powers = self.evidence.validator, self.validators.powers
        return {
            "type": messages.DUPLICATE_VOTE,
            "validator": {"address": address_of(key), "power": powers[key]},
            "height": self.evidence.height,
            "time": messages.time_of(self.time_ns),
            "total_voting_power": sum(powers.values()),
        }


async def offences(
    block: Block | ProposalContext, before: State, genesis: GenesisDocument, store: Database
) -> list[Offence]:
    """Return what a block's evidence proves, given the state after its parent."""
    found, parameters = [], before.parameters
    for each in block.evidence:
        then_ns, validators, has_expired = time_ns(block, genesis), before.validators, False
        if each.height <= before.height:
            # Every node has the same headers for this range: all from the chain's initial height on.
            if not (history := await store.run(Database.history, each.height, each.height)):
                continue
            then_ns, validators = time_ns(history[0][0], genesis), history[0][1]
            if before.height - each.height > parameters.max_age_num_blocks:  # CometBFT measures at the parent
                [(parent, _)] = await store.run(Database.history, before.height, before.height)
                has_expired = time_ns(parent, genesis) - then_ns > parameters.max_age_duration_ns
        if each.validator in validators and not has_expired:
            found.append(Offence(each, then_ns, validators))
    return found
