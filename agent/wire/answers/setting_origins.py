"""Where each of a site's settings comes from."""

from collections.abc import Sequence

from agent.foundation.json_object import JsonObject


class SettingOrigin(JsonObject):
    """One setting in effect."""

    key: str
    value: object
    origin: str
    overrides: list[str]
    """The documents that set it in vain."""


class SettingOrigins(JsonObject):
    """All settings of a site."""

    settings: list[SettingOrigin]
    needs_restart: Sequence[str]
    """The keys whose new values wait for a restart."""
    reasons: list[str]
    """Why documents for this site are not in effect, one sentence each."""
