"""The person who makes the present request from a machine that is no site (``agent.daemon.logins``)."""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from fnmatch import fnmatchcase
from typing import Literal, TypeAlias

from aiohttp import web
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from agent.foundation.errors import Refused
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import JobId
from agent.logic.identity.submitters import is_own

LoginRole: TypeAlias = Literal["invited", "viewer", "reviewer", "submitter", "publisher", "admin"]
"""A key can have several. An admin has all, and every key is a viewer's, except the one in an unused invitation."""


class Login(Struct):
    """A key that may use this site now."""

    key_id: bytes
    title: str
    """For the audit log, such as ``publisher dana (05b9cb31)``."""
    roles: frozenset[LoginRole]
    models: tuple[str, ...] = ()
    """Patterns of the models that it may publish and ask."""
    former_key_ids: tuple[bytes, ...] = ()
    """A publisher keeps her jobs when her key is replaced."""
    site_name: str = ""
    """Of the site that it has reached."""

    @property
    def is_admin(self) -> bool:
        """Whether it is an admin's key."""
        return "admin" in self.roles

    def has_model(self, name: str) -> bool:
        """Whether it may publish and ask this model."""
        return any(fnmatchcase(name, pattern) for pattern in self.models)

    def has_job(self, job: str) -> bool:
        """Whether it may have what this job has made."""
        return self.is_admin or any(is_own(JobId(job), key) for key in (self.key_id, *self.former_key_ids))


Serve: TypeAlias = Callable[[Ed25519PublicKey, Login], Awaitable[asyncio.Protocol]]
"""Returns what reads the connection after the handshake, or raises an ``AtollError``."""

LOGIN: ContextVar[Login | None] = ContextVar("login", default=None)
"""None at the admin socket and in the web UI."""
RECORDED: web.RequestKey[list[str]] = web.RequestKey("recorded", list)


def this_site() -> str:
    """Return what a message calls this site. Somebody with a login may not know which one has answered."""
    login = LOGIN.get()
    return f"site {login.site_name}" if login else "this site"


def record_for_login(request: web.Request, *actions: str) -> None:
    """Have the audit log say that the person has done this, instead of only naming the route."""
    request.setdefault(RECORDED, []).extend(actions)


def require_own_job(job: str) -> None:
    """Raise ``Refused`` if the request is of a login that is neither an admin nor the job's author."""
    if (login := LOGIN.get()) and not login.has_job(job):
        raise Refused(
            f"{job!r:.90} is somebody else's job",
            why="from another machine, only its author and admins get its details and results",
            mend="ask one of them",
        )
