"""Byzantine behaviours: what a faulty member sends in place of each message.

A Byzantine member runs the same code as a correct one, and its *behaviour* changes each message on its way out. Changed
messages are signed with the member's own key; it cannot alter what others have signed without detection. Behaviours are
engine-independent: they classify messages by their fields and type names.
"""

from collections.abc import Callable, Mapping
from random import Random
from typing import Any

from bftkit.core.engine import EngineSpec
from bftkit.core.ids import ReplicaIndex
from bftkit.testing.byzantine import unsolicited
from bftkit.testing.byzantine.forged_certificates import flood_certificates, relabel
from bftkit.testing.byzantine.sync_replies import cut_answers, drip_states, feed_enormous_states, withhold_states
from bftkit.testing.byzantine.tampering import BatchSigner, Behaviour, ByzantineMember, Outgoing, kind_of

MESSAGES_PER_BEHAVIOUR = 20
"""Number of messages after which the "wavering" behaviour switches to another random behaviour."""


def _waver(member: ByzantineMember, to: ReplicaIndex, message: Any) -> Outgoing:
    """Switch between random behaviours."""
    if member.messages % MESSAGES_PER_BEHAVIOUR == 0:
        member.current_behaviour = member.random.choice(
            [name for name, (_, tamper) in BEHAVIOURS.items() if tamper is not _waver]
        )
    member.messages += 1
    kinds, tamper = BEHAVIOURS[member.current_behaviour]
    return tamper(member, to, message) if kind_of(message) in kinds else [(to, message)]


Tamper = Callable[[ByzantineMember, ReplicaIndex, Any], Outgoing]

EVERYTHING = ("proposal", "vote", "view change", "talk", "checkpoint", "question", "answer", "body")
_SIGNED = ("proposal", "vote", "view change", "checkpoint")
_ENGINE = ("proposal", "vote", "view change")

BEHAVIOURS: Mapping[str, tuple[tuple[str, ...], Tamper]] = {
    "silent": (EVERYTHING, ByzantineMember.drop),
    "silent to half": (EVERYTHING, ByzantineMember.drop_for_half),
    "speaking to one": (EVERYTHING, ByzantineMember.drop_but_for_one),
    "mumbling": (EVERYTHING, ByzantineMember.drop_often),
    "proposing nothing": (("proposal",), ByzantineMember.drop),
    "proposing to half": (("proposal",), ByzantineMember.drop_for_half),
    "proposing to one": (("proposal",), ByzantineMember.drop_but_for_one),
    "never voting": (("vote",), ByzantineMember.drop),
    "voting to half": (("vote",), ByzantineMember.drop_for_half),
    "never changing views": (("view change",), ByzantineMember.drop),
    "changing views to half": (("view change",), ByzantineMember.drop_for_half),
    "keeping checkpoints": (("checkpoint",), ByzantineMember.drop),
    "never answering": (("answer", "body"), ByzantineMember.drop),
    "never asking": (("question", "talk"), ByzantineMember.drop),
    "delaying": (EVERYTHING, ByzantineMember.delay),
    "delaying proposals": (("proposal",), ByzantineMember.delay),
    "delaying votes": (("vote",), ByzantineMember.delay),
    "delaying view changes": (("view change",), ByzantineMember.delay),
    "dripping": (EVERYTHING, ByzantineMember.drip),
    "dripping proposals": (("proposal",), ByzantineMember.drip),
    "reversing": (EVERYTHING, ByzantineMember.reverse),
    "equivocating": (_SIGNED, ByzantineMember.equivocate),
    "equivocating proposals": (("proposal",), ByzantineMember.equivocate),
    "equivocating votes": (("vote",), ByzantineMember.equivocate),
    "equivocating view changes": (("view change",), ByzantineMember.equivocate),
    "equivocating checkpoints": (("checkpoint",), ByzantineMember.equivocate),
    "deceiving one": (_ENGINE, ByzantineMember.deceive_one),
    "contradicting itself": (_SIGNED, ByzantineMember.contradict),
    "forking": (("proposal", "vote"), ByzantineMember.fork),
    "withholding bodies": (("body",), ByzantineMember.drop),
    "bodies for one": (("body",), ByzantineMember.drop_but_for_one),
    "bodies for half": (("body",), ByzantineMember.drop_for_half),
    "inventing requests": (("body",), unsolicited.invent),
    "flooding bodies": (("body",), unsolicited.flood_bodies),
    "flooding wrong signatures": (("body",), unsolicited.flood_wrong_signatures),
    "wrong bodies": (("body",), ByzantineMember.wrong_body),
    "stale": (EVERYTHING, ByzantineMember.repeat_old),
    "stale votes": (("vote",), ByzantineMember.repeat_old),
    "stale view changes": (("view change",), ByzantineMember.repeat_old),
    "repeating itself": (EVERYTHING, ByzantineMember.add_old),
    "corrupt": (EVERYTHING, ByzantineMember.corrupt),
    "corrupt proposals": (("proposal",), ByzantineMember.corrupt),
    "corrupt votes": (("vote",), ByzantineMember.corrupt),
    "corrupt view changes": (("view change",), ByzantineMember.corrupt),
    "corrupt checkpoints": (("checkpoint",), ByzantineMember.corrupt),
    "corrupt answers": (("answer", "question", "talk"), ByzantineMember.corrupt),
    "mutating": (EVERYTHING, ByzantineMember.corrupt_some),
    "wrong signatures": (_SIGNED, ByzantineMember.sign_wrongly),
    "boasting": (("answer",), ByzantineMember.overstate_progress),
    "exaggerating": (("answer", "vote", "talk"), ByzantineMember.exaggerate),
    "belittling": (("answer", "checkpoint"), ByzantineMember.understate_progress),
    "wrong roots": (("checkpoint",), ByzantineMember.wrong_roots),
    "cutting answers": (("answer",), cut_answers),
    "dripping states": (("answer",), drip_states),
    "withholding states": (("answer",), withhold_states),
    "enormous states": (EVERYTHING, feed_enormous_states),
    "thin certificates": (("view change", "answer", "talk"), ByzantineMember.thin_out),
    "flooding certificates": (("proposal", "view change", "talk", "answer"), flood_certificates),
    "flooding votes": (("vote",), ByzantineMember.flood),
    "flooding checkpoints": (("checkpoint",), unsolicited.flood_checkpoints),
    "flooding proposals": (("proposal",), ByzantineMember.flood),
    "flooding views": (("view change", "talk"), ByzantineMember.flood),
    "insisting": (("question", "answer", "talk"), ByzantineMember.insist),
    "censoring": (("proposal",), ByzantineMember.censor),
    "misdirecting": (EVERYTHING, ByzantineMember.misdirect),
    "forking and withholding": (("proposal", "vote", "body"), ByzantineMember.fork_and_withhold),
    "proposing late": (("proposal",), ByzantineMember.send_late),
    "relabelling": (("proposal", "view change", "talk", "answer"), relabel),
    "nagging": (("proposal", "vote", "view change"), unsolicited.nag),
    "asking for all": (_SIGNED, unsolicited.ask_for_all),
    "wavering": (EVERYTHING, _waver),
    "proposing invented batches": (("proposal",), unsolicited.propose_invented),
    "feigning stops": (_SIGNED, unsolicited.feign_stops),
}
"""Maps each behaviour's name to the message kinds that it affects and the function that alters them."""


def draw_behaviour(random: Random) -> str:
    """Return the name of a random behaviour."""
    return random.choice(tuple(BEHAVIOURS))


def make_behaviour(
    name: str, *, spec: EngineSpec, own: ReplicaIndex, members: int, random: Random, signer: BatchSigner = lambda: None
) -> Behaviour:
    """Create a named behaviour for one member.

    Args:
        name: A key of `BEHAVIOURS`.
        spec: The engine that the member runs.
        own: Index of the Byzantine member.
        members: Number of members in the group.
        random: Random generator for the behaviour's decisions.
        signer: Returns the domain and signing function for fabricated batches, or None to leave them unsigned.

    Returns:
        A function that maps a receiver and a message to the messages to send instead.

    Raises:
        KeyError: The name is unknown.
    """
    kinds, tamper = BEHAVIOURS[name]
    member = ByzantineMember(spec, own, members, random, signer)

    def behave(to: ReplicaIndex, message: Any) -> Outgoing:
        member.note(message)
        return tamper(member, to, message) if kind_of(message) in kinds else [(to, message)]

    return behave
