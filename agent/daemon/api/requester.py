"""Who makes a request to the admin API or the web UI, for the audit log."""

import asyncio
import pwd
from contextvars import ContextVar
from urllib.parse import unquote

from aiohttp import web

from agent.daemon.api.unix_socket import peer_uid
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId


class Requester(Struct):
    """A person, as far as the site knows them."""

    name: str
    key_id: bytes = b""
    """Of the key with which they have signed in."""
    is_admin: bool = True
    dataset: str = ""
    """The only data set that a labeller's link is for."""
    site: SiteId | None = None
    """The other site at which they are signed in."""


REQUESTER: web.RequestKey[Requester] = web.RequestKey("requester", Requester)
"""Set by the web UI, and for logins."""
REMOTE_REQUESTER: ContextVar[Requester | None] = ContextVar("remote_requester", default=None)
"""The person for whom another site asks the present question."""


async def requester_of(request: web.Request) -> Requester:
    """Return who is signed in, or the Unix user at the admin socket."""
    if REQUESTER in request:
        return request[REQUESTER]
    if (connection := request.get_extra_info("socket")) is None:
        raise ConnectionResetError("the operator hung up")
    uid = peer_uid(connection)
    try:
        name = (await asyncio.to_thread(pwd.getpwuid, uid)).pw_name
    except KeyError:
        name = str(uid)
    # Only the command can tell this. Whoever may use the socket could also read the samples' files.
    sudo_user = unquote(request.headers.get("Atoll-Sudo-User", ""))
    return Requester(f"user {name}" + (sudo_user and f" (sudo by {sudo_user:.40})"))
