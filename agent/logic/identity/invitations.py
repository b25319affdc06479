"""The text with which a machine that is no site finds a cluster, and knows it from any other."""

from dataclasses import dataclass, field, replace
from typing import Annotated, Self

from agent.foundation.errors import UsageError
from agent.logic.identity.join_tokens import compacted, decode_checked, encode_checked
from agent.wire.membership_records import Address, Der, Name, Site
from agent.wire.messagepack_codec import AtMost

SITES_MAX = 8
"""A command tries them one after the other, and waits some seconds for each that is down."""
CHARS_MAX = 4096
"""Above the root certificate and ``SITES_MAX`` sites with the longest names."""
KEY_BYTES = 32
_INVITATION = "atoll-invitation-1."
_EXPORTED = "atoll-login-1."


@dataclass(frozen=True, slots=True)
class LoginSite:
    """A site that takes logins."""

    name: Name
    site: Site
    """Pinned besides the root, so that no other member of the cluster can pose as this one."""
    address: Address


@dataclass(frozen=True, slots=True)
class Invitation:
    """The sites that a machine may use, in the order in which it tries them."""

    root: Der
    sites: Annotated[tuple[LoginSite, ...], AtMost(SITES_MAX)]
    name: Name
    """What ``atoll login`` calls the context, unless the user names it."""
    secret: Annotated[bytes, AtMost(KEY_BYTES)] = field(default=b"", repr=False)
    """The private key with which a publisher registers her own key, once. Without it, the text is no secret."""

    def without_secret(self) -> Self:
        """Return what a machine keeps after its login."""
        return replace(self, secret=b"")


@dataclass(frozen=True, slots=True)
class ExportedLogin:
    """All that a pipeline needs, for one environment variable."""

    invitation: Invitation
    key: Annotated[bytes, AtMost(KEY_BYTES)] = field(repr=False)


def encode_invitation(invitation: Invitation) -> str:
    """Return the text that an admin sends."""
    return encode_checked(_INVITATION, invitation)


def decode_invitation(text: str) -> Invitation:
    """Read an invitation; line breaks and blanks are ignored.

    Raises:
        UsageError: it is something else, or is cut off or mistyped.
    """
    compact = _checked_start(text, _INVITATION, "this is not an invitation", "atoll invite")
    invitation = decode_checked(_INVITATION, Invitation, compact, "invitation", "atoll invite", CHARS_MAX)
    if not invitation.sites or len(invitation.secret) not in (0, KEY_BYTES):
        raise UsageError("the invitation is damaged", mend="ask for a new one")
    return invitation


def encode_login(login: ExportedLogin) -> str:
    """Return the value of ``ATOLL_LOGIN``."""
    return encode_checked(_EXPORTED, login)


def decode_login(text: str) -> ExportedLogin:
    """Read the value of ``ATOLL_LOGIN``; raises as ``decode_invitation``."""
    command = "atoll context export"
    if compacted(text).startswith(_INVITATION):
        mend = f"run `atoll login` with it once, and set the variable to what `{command}` then prints"
        raise UsageError("ATOLL_LOGIN holds an invitation", mend=mend)
    compact = _checked_start(text, _EXPORTED, "ATOLL_LOGIN holds no login", command)
    login = decode_checked(_EXPORTED, ExportedLogin, compact, "exported login", command, CHARS_MAX)
    if not login.invitation.sites or len(login.key) != KEY_BYTES:
        raise UsageError("ATOLL_LOGIN is damaged", mend=f"run `{command}` again")
    return login


def _checked_start(text: str, prefix: str, what: str, command: str) -> str:
    compact = compacted(text)
    if not compact.startswith(prefix) or len(compact) > CHARS_MAX:
        raise UsageError(what, why=f"it must begin with {prefix}", mend=f"copy the whole text that `{command}` printed")
    return compact
