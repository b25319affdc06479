"""The links that open the web UI."""

from agent.foundation.json_object import JsonObject


class PageLink(JsonObject):
    """A link that works once."""

    url: str


class PagePath(JsonObject):
    """The same for a login, whose command carries the browser's connections and so knows the address."""

    path: str
