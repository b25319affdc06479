"""Who may use the web UI: one-time links, sign-ins with a key, and sessions.

A link is for the person who may use the admin socket anyway. Elsewhere a person proves to have a key: the browser signs
``sign_in_text`` with it. The text holds the page's address, so a foreign page cannot pass the signature on.
Sessions go on when the agent restarts, as it does for each upgrade: ``kept`` returns them at its end, without the
secrets that browsers have, and ``resume`` takes them at its next start. After a crash people sign in again.
"""

import hashlib
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TypeVar

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from agent.daemon.api.roles import Role
from agent.foundation.errors import Refused
from agent.foundation.ids import short

LINK_S = 600.0
"""Time to open a one-time link."""
CHALLENGE_S = 60.0
"""Time to sign a challenge."""
SESSION_S = 43_200.0
"""A working day."""
SESSIONS_MAX = 64
"""The oldest ends when there are more; also the limit of open links and of challenges."""
SECRET_BYTES = 24
READ_ONLY = b"read-only"
"""Stands in for the key's id in a session that began with a read-only link.

No admin has this id, so an older release ends the session after a downgrade.
"""
LABELLER = b"labeller"
"""The same for a labeller's link."""
_LOGIN = "login "

K = TypeVar("K")
V = TypeVar("V")


@dataclass(frozen=True, slots=True)
class Session:
    """One signed-in browser."""

    address: str
    """The only address that may use the session; see ``agent.features.web_ui.daemon.page.connection_owner``."""
    until: float
    admin: bytes = b""
    """Id of the key that signed in; after a one-time link empty, ``READ_ONLY`` or ``LABELLER``."""
    person: tuple[str, Role] | None = None
    """The name and role that a reverse proxy vouches for. Such a session lasts for one request."""
    link_of: str = ""
    """Whose link it began with, for the audit log."""
    dataset: str = ""
    """What a labeller's link is for."""

    @property
    def is_local(self) -> bool:
        """Whether it began with a link that allows changes, which only users of the admin socket get."""
        return not self.admin and self.person is None

    @property
    def title(self) -> str:
        """Who it is, for the log."""
        if self.person:
            return f"the account {self.person[0]!r:.80}"
        return f"{'the operator' if self.is_local else f'the key {short(self.admin)}'} at {self.address:.200}"


@dataclass(frozen=True, slots=True)
class StoredSession:
    """A session between two runs of the agent."""

    digest: bytes
    """SHA-256 of the secret: whoever reads it cannot use the session."""
    address: str
    ends_at: float
    """Unix time."""
    admin: bytes
    link_of: str = ""
    dataset: str = ""


@dataclass(frozen=True, slots=True)
class StoredPageState:
    """What the database keeps of the page between two runs of the agent."""

    port: int
    """Where ``atoll ui`` opened it; 0 if it did not."""
    sessions: tuple[StoredSession, ...]


class PageAuthentication:
    """Links, challenges and sessions."""

    def __init__(
        self,
        entropy: Callable[[int], bytes],
        admins: Callable[[], Mapping[bytes, Ed25519PublicKey]],
        others: Callable[[], Mapping[bytes, tuple[Ed25519PublicKey, Role]]] = dict,
    ) -> None:
        """``admins``: the cluster's present admins by the id of their key; ``others``: who else may sign in now."""
        self._entropy, self._admins, self._others = entropy, admins, others
        self._links: OrderedDict[str, Session] = OrderedDict()
        """The session that each link begins, with the end of the link."""
        self._challenges: OrderedDict[str, float] = OrderedDict()
        self._sessions: OrderedDict[bytes, Session] = OrderedDict()
        """By the digest of their secret."""

    def make_link(self, now: float, *, is_read_only: bool = False, link_of: str = "", dataset: str = "") -> str:
        """Return the secret of a new link, valid once. With ``dataset``, it only allows labelling that."""
        secret, kind = self._entropy(SECRET_BYTES).hex(), LABELLER if dataset else READ_ONLY if is_read_only else b""
        _add(self._links, secret, Session("", now + LINK_S, kind, None, link_of, dataset))
        return secret

    def make_login_link(self, now: float, key_id: bytes, title: str, *, has_role: bool) -> str:
        """As ``make_link``, for the connections of one login. ``has_role``: the session is that of the key."""
        secret = self._entropy(SECRET_BYTES).hex()
        link = Session(login_address(key_id), now + LINK_S, key_id if has_role else READ_ONLY)
        _add(self._links, secret, link if has_role else replace(link, link_of=title))
        return secret

    def open_link(self, secret: str, address: str, now: float) -> str:
        """Begin a session with a link; returns the session's secret.

        Raises:
            Refused: the link is unknown, used or too old.
        """
        link = self._links.pop(secret, None)
        is_over_login = address.startswith(_LOGIN)
        if link is None or link.until <= now or link.address != (address if is_over_login else ""):
            raise Refused(
                "this link is not valid any more",
                why="each link works once, for ten minutes, until the agent restarts",
                mend="run `atoll ui` again",
            )
        return self._begin(replace(link, address=address, until=now + SESSION_S))

    def make_challenge(self, now: float) -> str:
        """Return what an admin is to sign (see ``sign_in_text``)."""
        _add(self._challenges, challenge := self._entropy(SECRET_BYTES).hex(), now + CHALLENGE_S)
        return challenge

    def sign_in(self, challenge: str, admin: bytes, signature: bytes, origin: str, address: str, now: float) -> str:
        """Begin a session with a signature; returns the session's secret.

        Args:
            challenge: from ``make_challenge``.
            admin: id of the key.
            signature: of ``sign_in_text(origin, challenge)``.
            origin: the page's own, as the browser has it.
            address: the browser's, see ``agent.features.web_ui.daemon.page.connection_owner``.
            now: monotonic, seconds.

        Raises:
            Refused: the challenge is too old, the key may not sign in, or the signature is wrong.
        """
        if self._challenges.pop(challenge, 0.0) <= now:
            raise Refused("the sign-in took too long", mend="choose the key again")
        key, _ = self._holder(admin)
        if key is None:
            raise Refused(
                f"the key {short(admin)} is not an admin key",
                why=(
                    "the cluster's trust log does not name it, or it was removed; nor is it a reviewer's, "
                    "or among [page] viewers"
                ),
                mend="choose the file admin.key, or have this key added: atoll admin add PUBLIC",
            )
        try:
            key.verify(signature, sign_in_text(origin, challenge))
        except InvalidSignature:
            raise Refused(
                f"the sign-in is not signed by {short(admin)}", mend="reload the page, then choose the key again"
            ) from None
        return self._begin(Session(address, now + SESSION_S, admin))

    def find(self, secret: str, address: str, now: float) -> Session | None:
        """The session of a cookie; None if there is none, or if it is another address's."""
        session = self._sessions.get(_digest(secret))
        if session is None or session.until <= now or session.address != address:
            return None
        return session if self.role(session) else None

    def role(self, session: Session) -> Role | None:
        """What the session may do now; None if its key may no longer sign in."""
        if session.person:
            return session.person[1]
        if session.admin == READ_ONLY:
            return "viewer"
        if session.admin == LABELLER:
            return "labeller"
        return "admin" if session.is_local else self._holder(session.admin)[1]

    def is_admin(self, key_id: bytes) -> bool:
        """Whether the key is an admin's now."""
        return key_id in self._admins()

    def _holder(self, key_id: bytes) -> tuple[Ed25519PublicKey | None, Role | None]:
        if (key := self._admins().get(key_id)) is not None:
            return key, "admin"
        return self._others().get(key_id, (None, None))

    def end(self, secret: str) -> None:
        """Sign out."""
        self._sessions.pop(_digest(secret), None)

    # --- restarts of the agent -------------------------------------------------------------------
    def kept(self, now: float, wall: float) -> tuple[StoredSession, ...]:
        """The sessions, for ``resume`` after a restart; ``wall``: Unix time."""
        return tuple(
            StoredSession(
                digest, session.address, wall + session.until - now, session.admin, session.link_of, session.dataset
            )
            for digest, session in self._sessions.items()
            if session.until > now
        )

    def resume(self, kept: Sequence[StoredSession], now: float, wall: float) -> bool:
        """Go on with these sessions; returns whether one began with a link."""
        for session in kept:
            left_s = session.ends_at - wall
            if 0 < left_s <= SESSION_S:  # more: the clock was set back meanwhile
                _add(
                    self._sessions,
                    session.digest,
                    Session(session.address, now + left_s, session.admin, None, session.link_of, session.dataset),
                )
        return any(session.is_local or session.admin in (READ_ONLY, LABELLER) for session in self._sessions.values())

    def _begin(self, session: Session) -> str:
        secret = self._entropy(SECRET_BYTES).hex()
        _add(self._sessions, _digest(secret), session)
        return secret


def login_address(key_id: bytes) -> str:
    """Return what stands for the browser's address if it comes over the login of this key."""
    return _LOGIN + key_id.hex()


def _add(group: OrderedDict[K, V], key: K, value: V) -> None:
    group[key] = value
    if len(group) > SESSIONS_MAX:
        group.popitem(last=False)


def _digest(secret: str) -> bytes:
    return hashlib.sha256(secret.encode(errors="surrogateescape")).digest()


def sign_in_text(origin: str, challenge: str) -> bytes:
    """What an admin signs to sign in; no other signature in Atoll covers text that begins like this."""
    return f"atoll: sign in to {origin} with {challenge}".encode()
