"""Find the ways in which a configuration makes several organizations depend on one of them."""

from bftkit.core.epoch import EpochConfig
from bftkit.core.quorum import FaultModel


def default_threshold(operators: int) -> int:
    """Return the smallest number of operators that is more than two thirds of them."""
    return 2 * operators // 3 + 1


def trust_risks(config: EpochConfig) -> list[str]:
    """Return a warning for each power that a single organization has over the others."""
    if len(config.authorities) < 2:
        return []
    risks = []
    if config.fault_model is FaultModel.CRASH:
        forgery = "any organization with a member can forge the state"
        risks.append(f"{config.engine} does not tolerate Byzantine faults: {forgery}")
    faults, keys, threshold = config.quorum.faults, config.operators.keys, config.operators.threshold
    for authority in config.authorities:
        name, held = authority.name, len(authority.operators)
        if (members := sum(member.authority == name for member in config.members)) > faults:
            risks.append(
                f"{name} runs {members} of {len(config.members)} members, but the group tolerates only {faults} faulty"
            )
        share = f"it holds {held} of {len(keys)} operator keys, and the threshold is {threshold}"
        if held >= threshold:
            risks.append(f"{name} can change the group alone: {share}")
        elif held and len(keys) - held < threshold:
            risks.append(f"{name} can block every change, including its own removal: {share}")
    return risks


def trust_warnings(config: EpochConfig) -> list[str]:
    """Return the risks of a configuration as lines for the terminal."""
    return [f"warning: {risk}" for risk in trust_risks(config)]
