"""The parts that a node has if its application extends its votes."""

from typing import NamedTuple

from bftkit.chain.formats.extensions import ExtensionRules
from bftkit.chain.formats.records import LiveRecords
from bftkit.chain.formats.state import ChainState
from bftkit.chain.protocol.context import Context
from bftkit.chain.protocol.extensions.gathering import Gathering
from bftkit.chain.protocol.extensions.own import OwnExtension
from bftkit.chain.protocol.extensions.pool import ExtensionPool
from bftkit.chain.protocol.finality.votes import Votes
from bftkit.chain.protocol.peers import Peers


class ExtensionParts(NamedTuple):
    """The rules and the three parts."""

    rules: ExtensionRules
    own: OwnExtension
    pool: ExtensionPool
    gathering: Gathering


def extension_parts(
    context: Context, state: ChainState, logged: LiveRecords, peers: Peers, votes: Votes
) -> ExtensionParts | None:
    """Return the parts, or None if the application has no extensions."""
    rules = context.settings.extensions
    if rules is None:
        return None
    pool = ExtensionPool(context, rules, state, logged.judged)
    return ExtensionParts(
        rules, OwnExtension(context, rules, logged.extending), pool, Gathering(context, rules, pool, peers, votes)
    )
