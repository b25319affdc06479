"""The renaming and moving of sites."""

from collections.abc import Sequence

from agent.foundation.json_object import JsonObject


class Place(JsonObject):
    """What a site's certificate says of it."""

    name: str
    region: str
    tier: str
    jurisdiction: str


class MoveRow(JsonObject):
    """A move of the site with this id."""

    site: str
    before: Place
    after: Place


class PendingMoves(JsonObject):
    """``GET /1/moves``: the moves whose new certificates this site has not seen."""

    moves: list[MoveRow]


class MovePlan(MoveRow):
    """``POST /1/moves/plan``: sentences on what the move would do."""

    notes: list[str]
    deletes: list[str]
    waits_for: list[str]
    bodies: list[str]
    """The documents to sign, in base64; none if nothing changes."""


class MoveEffects(JsonObject):
    """The answer to the question ``move``."""

    moves: int
    """Those that the site has made."""
    waits_for: Sequence[str]
    deletes: Sequence[str] = ()


class MoveConsent(MoveEffects):
    """``POST /1/moves/consent``."""

    jurisdiction: str
    notes: list[str]
