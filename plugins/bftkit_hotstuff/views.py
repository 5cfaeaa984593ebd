"""Views: long runs of rounds with one leader.

The papers change the leader in every round. Here a QC starts the next round of the same view, and only a TC starts the
next view. A member times out for the *last* round of its view, as if all rounds before that one had failed. The papers
forbid a vote at or below a round in which a member has timed out, so that member never votes in the view again. Their
voting and commit rules therefore apply unchanged.

The last round of a view has no block, so that no QC leads into the next view.
"""

from typing import Annotated

from msgspec import Meta

from bftkit.core.ids import LARGEST_NUMBER

ROUNDS_PER_VIEW = 10**9
"""Number of rounds in a view. It is a power of ten, so that a trace shows the view in a round's leading digits."""

LAST_VIEW = LARGEST_NUMBER // ROUNDS_PER_VIEW - 1
"""The last view whose rounds can be encoded, about nine million. No member times out in this view."""

EndingView = Annotated[int, Meta(ge=0, lt=LAST_VIEW)]
"""A view that a TIMEOUT may end."""


def view_of(round_number: int) -> int:
    """Return the view that contains a round."""
    return round_number // ROUNDS_PER_VIEW


def last_round(view: int) -> int:
    """Return the last round of a view, which is the round of the view's TIMEOUTs."""
    return (view + 1) * ROUNDS_PER_VIEW - 1
