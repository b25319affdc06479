"""The admin who makes the current request after ``atoll login``, or in a web UI not opened by ``atoll ui`` here.

Questions to the same site carry no signature, so only the session says who asks.
"""

from contextvars import ContextVar

from agent.foundation.errors import Refused
from agent.foundation.frozen_struct import Struct


class RemoteAdmin(Struct):
    """Somebody who has signed in with a key, or whom a reverse proxy has signed in."""

    key_id: bytes
    """Empty without a key."""
    account: str
    where: str = "in the web UI"


REMOTE_ADMIN: ContextVar[RemoteAdmin | None] = ContextVar("remote_admin", default=None)


def require_key_to_replace() -> None:
    """Refuse an account without a key: replacing a site removes it, and a removal needs a signature."""
    if (admin := REMOTE_ADMIN.get()) and not admin.key_id:
        raise Refused(
            "replacing a site needs an admin's key",
            why="it shuts out the site that has this name",
            mend="choose another name, or press Use a key and sign in with it",
        )
