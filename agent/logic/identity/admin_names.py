"""How logs, lists and messages refer to an admin."""

from collections.abc import Mapping

from agent.foundation.ids import short


def admin_title(admin: bytes, names: Mapping[bytes, str]) -> str:
    """Return ``admin anna (05b9cb31)``. The id is always there, because a name can pass to another key."""
    return f"admin {names[admin]} ({short(admin)})" if admin in names else f"admin {short(admin)}"
