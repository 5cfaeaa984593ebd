"""Evidence as ABCI reports it: with the time and the validators of the offence's own height."""

from collections.abc import Sequence
from typing import NamedTuple

from bftkit.apps.abci import messages
from bftkit.apps.abci.state import State, address_of
from bftkit.apps.abci.store import Database
from bftkit.chain import Evidence, ValidatorSet


class Offence(NamedTuple):
    """An equivocation by a validator that had power at that height."""

    evidence: Evidence
    time_ms: int
    validators: ValidatorSet

    def fields(self) -> dict[str, object]:
        """Return the fields of a `Misbehavior` message."""
        key, powers = self.evidence.validator, self.validators.powers
        return {
            "type": messages.DUPLICATE_VOTE,
            "validator": {"address": address_of(key), "power": powers[key]},
            "height": self.evidence.height,
            "time": messages.time_of(self.time_ms * 10**6),
            "total_voting_power": sum(powers.values()),
        }


async def offences(evidence: Sequence[Evidence], now_ms: int, before: State, store: Database) -> list[Offence]:
    """Return what a block's evidence proves, given the block's time and the state after its parent."""
    found, parameters = [], before.parameters
    for each in evidence:
        time_ms, validators = now_ms, before.validators
        if each.height <= before.height:
            # Every node has the same headers for this range: all from the chain's initial height on.
            if not (history := await store.run(Database.history, each.height, each.height)):
                continue
            time_ms, validators = history[0][0].time_ms, history[0][1]
        has_expired = (
            before.height + 1 - each.height > parameters.max_age_num_blocks
            and (now_ms - time_ms) * 10**6 > parameters.max_age_duration_ns
        )
        if each.validator in validators and not has_expired:
            found.append(Offence(each, time_ms, validators))
    return found
