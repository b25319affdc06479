"""Decides whose request it is, and so with which others it shares a queue and a prompt cache.

Requests share those if they have the same *tenant* (see also ``find_queue``), a text that travels with a request:

==============  ===========================================================================================
``shop``        a token has proven this name
``~shop``       a client without a token has claimed the name in a header
``+stream.a``   one of the site's own processes
``NAME@paris``  one of these three at the site paris, where the name may mean somebody else than here
``local``       a client with neither token nor name
``site paris``  such a client at the site paris, or anybody whose request an older release has forwarded
==============  ===========================================================================================

Only members can forward requests, and they are trusted to tell the tenant, as they are with the request's content.
"""

import hashlib
import re
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from agent.foundation.errors import UsageError
from agent.logic.serving.fair_queue import APPLICATION_PATTERN, DEFAULT_WEIGHT, NO_SALT
from agent.logic.serving.token_authentication import LOCAL, PAGE, SERVE
from agent.wire.documents.application import ApplicationEntry
from agent.wire.gateway_control_messages import ApplicationToken

CLAIMED: Final = "~"
OWN_PROCESS: Final = "+"
SITE: Final = "site "
EXTRA_PART: Final = 8
"""See ``has_room``."""

_APPLICATION_BYTES: Final = 6
"""At the end of a salt. The ten before them are secret, and number the tenant's queue."""
_NO_APPLICATION: Final = bytes(_APPLICATION_BYTES)

_TENANT: Final = re.compile(rf"([~+]|site )?({APPLICATION_PATTERN})(@{APPLICATION_PATTERN})?")


class Requester(NamedTuple):
    """Whose request it is; the fields are those of ``InferenceRequest``."""

    application: str
    account: str
    tenant: str


ANONYMOUS: Final = Requester(LOCAL, "", LOCAL)


class Tenants:
    """What one gateway knows of all who may send it requests."""

    def __init__(self, secret: bytes, shares: Iterable[tuple[str, int]] = ()) -> None:
        """``secret``: random bytes, without which nobody can compute a tenant's salt."""
        self.shares = dict(shares)
        """The setting ``serving.shares``."""
        self.are_several = False
        """Whether a second tenant has come, or has a token or a share with which it may come."""
        self._secret = secret
        self._entries: Mapping[str, ApplicationEntry] = {}
        self._fleet_names: set[str] = set()
        self._token_names: set[str] = set()
        self._first = ""

    def set_applications(self, tokens: Iterable[ApplicationToken], entries: Mapping[str, ApplicationEntry]) -> None:
        """Take all valid tokens and active entries."""
        self._entries = entries
        self._fleet_names = set(entries)
        self._token_names = set(entries)
        for token in tokens:
            self._token_names.add(token.name)
            if token.is_fleet:
                self._fleet_names.add(token.name)

    def identify_claim(self, name: str) -> Requester:
        """Return the client that has no token and gives itself this name."""
        if name == LOCAL:
            return ANONYMOUS
        tenant = CLAIMED + name
        # Metrics and the health of models go by the shown name.
        return Requester(tenant if name in self._token_names else name, "", tenant)

    def identify_forwarded(self, sender: str, told: str | None) -> Requester:
        """Return whose request another site has forwarded; ``sender`` is ``site NAME``.

        Raises:
            UsageError: what it has told is not a tenant.
        """
        if told is None:
            return Requester(sender, "", sender)
        found = _TENANT.fullmatch(told)
        if found is None or told == LOCAL:
            raise UsageError(f"{told[:140]!r} is not a tenant")
        mark, name, place = found.groups()
        account = "" if mark else name
        if place or mark == SITE or account in self._fleet_names:
            return Requester(sender, account, told)
        return Requester(sender, account, f"{told}@{sender.removeprefix(SITE)}")

    @property
    def has_shares(self) -> bool:
        """Whether the operator has promised anybody a share, in the settings or with an entry."""
        return bool(self.shares or self._entries)

    def find_queue(self, application: str, tenant: str) -> str:
        """Return the tenant in whose queue a request waits.

        A site with a share of its own has one queue for all that it forwards, except for applications with an entry.
        """
        if application in self.shares and application.startswith(SITE) and tenant not in self._entries:
            return application
        return tenant

    def find_weight(self, tenant: str) -> int:
        """Return this site's share for the name, or else that of the entry."""
        marked = tenant.partition("@")[0]
        name = marked.lstrip(CLAIMED + OWN_PROCESS)
        if name in self.shares:
            return self.shares[name]
        if marked in self._entries:
            return self._entries[marked].share
        return DEFAULT_WEIGHT

    def is_unknown(self, tenant: str) -> bool:
        """Whether it is a name that a client has made up, of which there can be any number."""
        return tenant.startswith(CLAIMED) and tenant[1:].partition("@")[0] not in self.shares

    def make_salt(self, tenant: str) -> bytes:
        """Return the bytes that stand for a tenant in workers and model servers; see ``application_of_salt``."""
        if tenant == LOCAL:
            return NO_SALT
        application = _NO_APPLICATION
        if not tenant.startswith((CLAIMED, OWN_PROCESS, SITE)) and tenant.partition("@")[0] not in (PAGE, SERVE):
            application = hashlib.blake2b(tenant.encode(), digest_size=_APPLICATION_BYTES).digest()
        secret = hashlib.blake2b(tenant.encode(), key=self._secret, digest_size=len(NO_SALT) - _APPLICATION_BYTES)
        return secret.digest() + application

    def note(self, tenant: str) -> None:
        """Note that a tenant has sent requests."""
        self._first = self._first or tenant
        if not self.are_several:
            name = tenant.partition("@")[0].lstrip(CLAIMED + OWN_PROCESS)
            expected = {*self._token_names, *self.shares} - {name, PAGE, LOCAL}
            self.are_several = tenant != self._first or bool(expected)


def application_of_salt(salt: bytes) -> bytes:
    """Return what stands for the application whose token has proven the tenant, the same for every gateway.

    Empty for the operator's own requests, and for clients without a token, who could claim any name.
    """
    application = salt[-_APPLICATION_BYTES:]
    return b"" if application == _NO_APPLICATION else application


def has_room(total: int, own: int, limit: int) -> bool:
    """Whether a tenant that has ``own`` of ``total`` requests may add one.

    An eighth more than the limit is allowed for those that have few, so that no tenant can keep the others out.
    """
    extra = limit // EXTRA_PART
    return total < limit or (total < limit + extra and 2 * own < extra)
