"""What an operation would do with the things that a site needs or holds."""

from agent.foundation.json_object import JsonObject


class HoldingRow(JsonObject):
    """The things of one kind."""

    kind: str
    action: str
    """``keep``, ``hand over``, ``warn`` or ``refuse``; ``unknown`` if the site cannot be asked."""
    names: list[str]
    text: str


class HoldingRows(JsonObject):
    """``GET /1/holdings``."""

    holdings: list[HoldingRow]


class SiteHoldings(HoldingRows):
    """The answer to the question ``holdings``, with the site's id."""

    site: str
