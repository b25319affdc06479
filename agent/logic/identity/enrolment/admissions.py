"""Which machines were admitted with which enrolment key, and whether one more may be.

Every issuer records its own admissions and copies those of the others, so the set only grows and needs no order. What
it has copied counts towards limits and reserves names, but never leads to a certificate: a stolen issuer must not leave
admissions behind that outlive its removal.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from fnmatch import fnmatchcase
from typing import Annotated, Self

from agent.foundation.errors import Busy, Refused, UsageError
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.logic.identity.certificates import Identity
from agent.logic.identity.claims import Claims, is_name
from agent.wire.catalog_documents import EnrolmentKey
from agent.wire.membership_records import Identifier, Name, Site
from agent.wire.messagepack_codec import Range

ADMISSIONS_MAX = 100_000
"""Ten times the size of the largest cluster, because admissions are kept for ever."""
COLLECT_S = 7 * 86_400.0
"""How long an accepted machine may fetch its certificate; as long as a token may be valid."""
AUTOMATIC_DIGITS = 8


class AdmissionTerms(Struct):
    """What a machine becomes if it is admitted."""

    key: bytes
    """As ``EnrolRequest.key``."""
    title: str
    """For people: the name of the enrolment key, or whose copy the machine is."""
    place: EnrolmentKey | Claims
    """Has region, tier, jurisdiction, roles and the lifetime of certificates."""
    names: str = "*"
    limit: int = ADMISSIONS_MAX
    accepts_all: bool = False

    @classmethod
    def of_key(cls, key: EnrolmentKey, now_s: float) -> Self:
        """The terms of a key.

        Raises:
            Refused: it is revoked or has expired.
        """
        if not key.is_active:
            raise Refused(f"the enrolment key {key.name} is revoked", mend="give this machine another key, or a token")
        if now_s > key.expires_at_s:
            raise Refused(
                f"the enrolment key {key.name} has expired",
                why=f"it was valid until {datetime.fromtimestamp(key.expires_at_s, UTC):%Y-%m-%d %H:%M} UTC",
                mend=f"extend it: atoll enrol key change {key.name} --ttl 30d",
            )
        return cls(key.public_key, key.name, key, key.names, key.limit, key.accepts_all)

    @classmethod
    def of_copy(cls, original: Identity) -> Self:
        """The terms for a copy of a site's disk: the same place, and always an admin's decision."""
        key = original.public_key.public_bytes_raw()
        return cls(key, f"copy of {original.claims.name}", original.claims)

    def automatic_name(self, site: SiteId) -> str:
        """Return a name for the machine.

        It is no running number, which two disconnected issuers could both give out.
        """
        pattern = "site-*" if self.names == "*" else self.names
        return pattern.replace("*", site.hex()[:AUTOMATIC_DIGITS])

    def claims(self, cluster: bytes, name: str, gossip_key: bytes) -> Claims:
        """What the certificate says."""
        place = self.place
        return Claims(
            cluster, name, place.region, place.tier, place.jurisdiction, place.roles, gossip_key, life_s=place.life_s
        )


def revocation_of(key: EnrolmentKey) -> EnrolmentKey:
    """A document that revokes the key, under a name that no later change of the key overwrites."""
    return replace(key, name=f"revoked.{key.public_key.hex()[:32]}", is_active=False)


def keys_in_force(documents: Sequence[EnrolmentKey]) -> list[EnrolmentKey]:
    """Return the keys among these documents.

    A revoked key stays revoked, even if an admin who had not heard of the revocation has changed the key since.
    """
    revoked = {key.public_key for key in documents if not key.is_active}
    keys = (key for key in documents if key.name != revocation_of(key).name)
    return [replace(key, is_active=False) if key.public_key in revoked else key for key in keys]


def check_pattern(names: str) -> None:
    """Check a key's pattern for names.

    Raises:
        UsageError: it does not give valid names.
    """
    if names.count("*") != 1 or not is_name(names.replace("*", "0" * AUTOMATIC_DIGITS)):
        raise UsageError(
            f"{names[:80]!r} is not a pattern for names",
            why="it has one *, and besides at most 56 of a-z 0-9 . _ -",
            mend="write it in quotes, such as 'shop-*'",
        )


class Admission(Struct):
    """One machine that may have a certificate."""

    key: Identifier
    site: Site
    name: Name
    at_s: Annotated[float, Range(0.0, 1e12)]
    replaces: bool = False
    """Whether the machine replaces the site that has this name."""
    is_own: bool = True
    """False: copied from another issuer."""


class Admissions:
    """All admissions that this issuer knows of."""

    def __init__(self, stored: Iterable[Admission] = ()) -> None:
        self._all: dict[tuple[bytes, SiteId], Admission] = {}
        self._by_name: dict[str, list[Admission]] = {}
        self.used: Counter[bytes] = Counter()
        """Number of machines by key."""
        self.in_order: list[Admission] = []
        """The admissions in the order of their addition, so that another issuer can ask for only the new entries."""
        for admission in stored:
            self.add(admission)

    def is_news(self, admission: Admission) -> bool:
        """Whether another issuer's admission is unknown here, and there is room for it."""
        return (admission.key, admission.site) not in self._all and len(self._all) < ADMISSIONS_MAX

    def add(self, admission: Admission) -> None:
        """Record it, once it is on disk. A machine counts once, however often it is admitted."""
        if (former := self._all.get((admission.key, admission.site))) is None:
            self.used[admission.key] += 1
        else:
            self._by_name[former.name].remove(former)
        self._all[admission.key, admission.site] = admission
        self._by_name.setdefault(admission.name, []).append(admission)
        self.in_order.append(admission)

    def named(self, name: str, now_s: float) -> list[Admission]:
        """Recent admissions under this name: their machines may not have been seen in the mesh yet."""
        return [admission for admission in self._by_name.get(name, ()) if now_s < admission.at_s + COLLECT_S]

    def to_collect(self, key: bytes, site: SiteId, now_s: float) -> Admission | None:
        """The admission for which this issuer gives the machine a certificate now."""
        found = self._all.get((key, site))
        if found is None or not found.is_own:
            return None
        recent = self.named(found.name, now_s)
        is_replaced = any(admission.replaces and admission.at_s > found.at_s for admission in recent)
        return found if found in recent and not is_replaced else None

    def require_room(self, terms: AdmissionTerms, site: SiteId) -> None:
        """Check the key's limit.

        Raises:
            Refused: it is reached.
        """
        if (terms.key, site) in self._all:
            return
        if self.used[terms.key] >= terms.limit:
            raise Refused(
                f"the enrolment key {terms.title} is used up",
                why=f"{self.used[terms.key]} machines were admitted with it, and its limit is {terms.limit}",
                mend=f"raise the limit: atoll enrol key change {terms.title} --limit N",
            )
        if len(self._all) >= ADMISSIONS_MAX:
            raise Refused(f"{ADMISSIONS_MAX} machines were enrolled", mend="use join tokens")

    def check(
        self, wanted: Admission, terms: AdmissionTerms, holders: Collection[SiteId], under_way: Sequence[Admission] = ()
    ) -> None:
        """Check that a machine may be admitted.

        Args:
            wanted: the admission.
            terms: of its key.
            holders: other sites and admitted machines that have the name.
            under_way: what other issuers are deciding at this moment. Each announces its admission before it asks the
                others, so of two that compete for the last place at least one sees the other.

        Raises:
            UsageError: the name is not allowed, or taken.
            Refused: the key's limit is reached.
            Busy: another issuer may be taking the name or the last place.
        """
        self.require_room(terms, wanted.site)
        if not is_name(wanted.name) or not fnmatchcase(wanted.name, terms.names):
            raise UsageError(
                f"the name {wanted.name[:80]!r} cannot be used",
                why=f"it must have the form {terms.names}, with a-z 0-9 . _ - only",
            )
        if holders and not wanted.replaces:
            raise UsageError(
                f"the name {wanted.name} is taken",
                mend="choose another; or, if this machine is to replace that site permanently, add --replace",
            )
        others = [admission for admission in under_way if admission.site != wanted.site and self.is_news(admission)]
        places = self.is_news(wanted) + sum(other.key == wanted.key for other in others)
        is_over = self.is_news(wanted) and self.used[wanted.key] + places > terms.limit
        if is_over or any(other.name == wanted.name for other in others):
            raise Busy("another issuer admits a machine at this moment", mend="try again")
