"""What a site agrees to in a secure sum, whatever the vectors are and whoever collects them.

A site offers a key, masks its vector for a cohort, signs who has survived, and releases shares. It trusts the
collector with none of this. Rules:

- It joins one cohort a round. Two cohorts that overlap could each reach their threshold, and the difference of their
  sums would be the vectors of the few sites that are in only one.
- It joins only sites that run the job on its own terms. With others, their shares of the noise could be missing.
- It signs one set of survivors, and only one that is large enough.
- It is in no two sums of different sites from the same parameters, whatever their rounds are called.
- It releases shares only for a set that the threshold has signed. Two such groups have an honest site in common, so a
  cohort has at most one such set.

The caller makes ``SumMember.memory`` durable whenever it has changed, before any answer leaves.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from hashlib import sha256

from agent.features.privacy.logic.secure_sums.metric_rows import RoundKey
from agent.foundation.errors import Malformed
from agent.foundation.ids import Digest, SiteId
from agent.foundation.signer_interface import Signer
from agent.logic.federation.state.sum_memory import BASES_MAX, OTHER_TERMS, JoinedCohort, OwnVector, SumMemory, UsedBase
from agent.wire.mesh_calls import Declined
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.secure_sum_messages import SumCohort, SumKey, SumRefused, Survivors, SurvivorsSigned

Objection = Declined | SumRefused

REPEATED = "it was in a sum of the same parameters, from which a second one could be subtracted"


@dataclass(frozen=True, slots=True)
class CohortRequirements:
    """What a site requires of every cohort; it knows them from the job, not from the collector."""

    name: str
    colluders: int
    sites_min: int
    has_equal_weights: bool = False
    """The sites share the noise, and a larger weight would outweigh it."""
    digest: bytes = b""
    """The digest of all the job's terms, as in ``RoundKey``."""

    def are_those_of(self, key: SumKey) -> bool:
        """Whether the key names these terms, or no terms at all, as the key of an older site does."""
        try:
            return unpack(RoundKey, key.key).terms in (b"", self.digest)
        except Malformed:
            return True  # its site becomes a dropout

    @property
    def cohort_min(self) -> int:
        """Fewest sites with which a sum can succeed."""
        return max(self.sites_min, self.colluders + 2)

    def cohort(self, round_: int, base: Digest, keys: Iterable[SumKey]) -> SumCohort:
        """The cohort of the sites with these keys."""
        ordered = tuple(sorted(keys, key=lambda key: key.site))
        return SumCohort(self.name, round_, base, self.colluders, self.sites_min, ordered)


@dataclass(frozen=True, slots=True)
class _KeyStatement:
    name: str
    site: SiteId
    vector: OwnVector


def _of_key(name: str, site: SiteId, vector: OwnVector) -> bytes:
    return b"atoll secure sum key 1\0" + pack(_KeyStatement(name, site, vector))


def _hash(cohort: SumCohort) -> bytes:
    return sha256(pack(cohort)).digest()


def _short_hash(*parts: bytes) -> bytes:
    return sha256(b"".join(parts)).digest()[:16]


def _of_survivors(cohort: SumCohort, survivors: Survivors) -> bytes:
    return b"atoll secure sum survivors 1\0" + _hash(cohort) + b"".join(survivors)


def is_signed_key(signer: Signer, name: str, round_: int, base: Digest, key: SumKey) -> bool:
    """Whether the site of ``key`` has offered it for this sum."""
    statement = _of_key(name, key.site, OwnVector(round_, base, key.key, key.weight))
    return signer.is_signed_by(key.site, statement, key.signature)


def signers(
    signer: Signer, cohort: SumCohort, survivors: Survivors, signatures: Iterable[SurvivorsSigned]
) -> set[SiteId]:
    """The sites of the cohort whose signatures of these survivors are among ``signatures``."""
    statement, sites = _of_survivors(cohort, survivors), set(cohort.sites)
    return {
        signature.site
        for signature in signatures
        if signature.site in sites and signer.is_signed_by(signature.site, statement, signature.signature)
    }


class SumMember:
    """One site's part in the secure sums that share a name, round after round."""

    def __init__(self, me: SiteId, signer: Signer, terms: CohortRequirements, memory: SumMemory) -> None:
        """``memory``: what was last made durable."""
        self._me, self._signer, self._terms, self.memory = me, signer, terms, memory
        self.recoveries = 0
        """How often the collectors have lost their record of the sums."""

    def keep(self, vector: OwnVector) -> None:
        """Offer this vector from now on. A cohort that was joined with another vector is not affected."""
        self.memory = replace(self.memory, vector=vector)

    def leave(self) -> None:
        """Take no more part in an open sum: this site may have forgotten what it has agreed to."""
        pledge = self.memory.pledge
        left = None if pledge is None else JoinedCohort(pledge.round, b"", b"")
        self.memory = replace(self.memory, vector=None, pledge=left)

    def offer(self) -> SumKey:
        """The signed key of the vector that is kept."""
        vector = self.memory.vector
        assert vector is not None, "asked after ``keep``"
        signature = self._signer.sign(_of_key(self._terms.name, self._me, vector))
        return SumKey(self._me, vector.key, vector.weight, signature)

    @property
    def key(self) -> bytes:
        """This site's key in the cohort that it has joined."""
        assert self.memory.pledge is not None, "asked after ``join``"
        return self.memory.pledge.key

    def has_joined(self, cohort: SumCohort) -> bool:
        """Whether ``join`` has agreed to this cohort."""
        pledge = self.memory.pledge
        return pledge is not None and pledge.may_mask and pledge.cohort == _hash(cohort)

    def join(
        self, cohort: SumCohort, is_gone: Callable[[SiteId], bool] = lambda _: False, survivors_min: int = 0
    ) -> Objection | None:
        """Join the cohort. Unless a refusal is returned, the vector of ``key`` may be masked for the cohort.

        ``is_gone`` tells whether a site is revoked or retired, so that its certificate will never come.
        ``survivors_min``: what the sum needs because more sites take part than the cohort has.
        """
        if not isinstance(pledge := self._pledge(cohort), JoinedCohort):
            return pledge
        if len(cohort.keys) < survivors_min:
            return SumRefused(
                f"the cohort has {len(cohort.keys)} sites, but so many take part that a sum needs {survivors_min}"
            )
        if survivors_min > max(cohort.survivors_min, pledge.survivors_min):
            pledge = replace(pledge, survivors_min=survivors_min)
        unproven = [
            key.site
            for key in (() if pledge.may_mask else cohort.keys)
            if not is_signed_key(self._signer, cohort.name, cohort.round, cohort.base, key)
        ]
        if any(map(is_gone, unproven)):
            return SumRefused("a site of the cohort was revoked or retired")
        if unproven:  # their certificates may not have come yet
            return Declined("a key of the cohort is not signed by a known site")
        self._promise(cohort, replace(pledge, may_mask=True))
        return None

    def _promise(self, cohort: SumCohort, pledge: JoinedCohort) -> None:
        used, before = self.memory.used, self._used(cohort)
        if before is None or not before.survivors:
            signed = _short_hash(*pledge.survivors) if pledge.survivors else b""
            entry = UsedBase(_short_hash(cohort.base), self.recoveries, signed)
            used = (*(base for base in used if base != before), entry)[-BASES_MAX:]
        self.memory = replace(self.memory, pledge=pledge, used=used)

    def _used(self, cohort: SumCohort) -> UsedBase | None:
        base = _short_hash(cohort.base)
        return next((entry for entry in self.memory.used if entry.base == base), None)

    def _pledge(self, cohort: SumCohort) -> JoinedCohort | SumRefused:
        """The pledge that this site has made for the cohort, or can make."""
        pledge, vector = self.memory.pledge, self.memory.vector
        if pledge is not None and pledge.cohort == _hash(cohort):
            return pledge
        if objection := self._spent(cohort) or self._repeated(cohort) or self._unfit(cohort):
            return objection
        own = next((key for key in cohort.keys if key.site == self._me), None)
        if own is None or vector != OwnVector(cohort.round, cohort.base, own.key, own.weight):
            return SumRefused("it does not have the key that the cohort names")
        used = self._used(cohort)
        all_again = len(cohort.keys) if used is not None and used.survivors else 0
        return JoinedCohort(cohort.round, _hash(cohort), own.key, survivors_min=all_again)

    def _spent(self, cohort: SumCohort) -> SumRefused | None:
        pledge = self.memory.pledge
        if pledge is None or pledge.round < cohort.round:
            return None
        if not pledge.cohort:
            return SumRefused(f"it has left the sum of round {pledge.round}")
        return SumRefused(f"it has joined another cohort in round {pledge.round}", pledge.round)

    def _repeated(self, cohort: SumCohort) -> SumRefused | None:
        """Refuse a cohort whose parameters were in an earlier sum, unless repeating the sum is safe.

        The same sites may sum the same parameters again, as they do in a job that has stopped learning.
        """
        if (used := self._used(cohort)) is None:
            return None
        # After a recovery nobody knows whether others have signed.
        is_safe = used.survivors == _short_hash(*cohort.sites) if used.survivors else used.recoveries == self.recoveries
        return None if is_safe else SumRefused(REPEATED, cohort.round)

    def _unfit(self, cohort: SumCohort) -> SumRefused | None:
        terms = self._terms
        if cohort != terms.cohort(cohort.round, cohort.base, cohort.keys):
            return SumRefused("the cohort has another job spec than this site")
        if not all(map(terms.are_those_of, cohort.keys)):
            return SumRefused(OTHER_TERMS)
        if len(cohort.keys) < cohort.survivors_min:
            return SumRefused("the cohort is too small")
        if terms.has_equal_weights and len({key.weight for key in cohort.keys}) > 1:
            return SumRefused("the weights of the cohort differ")
        return None

    def sign(self, cohort: SumCohort, survivors: Survivors) -> SurvivorsSigned | Objection:
        """Sign that these are the survivors. A dropout may do so, too: it holds shares like any other site.

        Signing masks nothing, so the keys need no check. Checking them would be impossible once a site of the cohort is
        revoked.
        """
        if survivors != tuple(site for site in cohort.sites if site in survivors):
            return SumRefused("the survivors are not sites of the cohort, each once and in order")
        if len(survivors) < cohort.survivors_min:
            return SumRefused(f"a sum needs at least {cohort.survivors_min} survivors")
        if not isinstance(pledge := self._pledge(cohort), JoinedCohort):
            return pledge
        if len(survivors) < pledge.survivors_min:
            return SumRefused(f"a sum needs at least {pledge.survivors_min} survivors")
        if objection := self._bind(cohort, pledge, survivors):
            return objection
        return SurvivorsSigned(self._me, self._signer.sign(_of_survivors(cohort, survivors)))

    def _bind(self, cohort: SumCohort, pledge: JoinedCohort, survivors: Survivors) -> SumRefused | None:
        if pledge.survivors not in ((), survivors):
            return SumRefused("it has signed another set of survivors")
        self._promise(cohort, replace(pledge, survivors=survivors))
        return None

    def release(
        self, cohort: SumCohort, survivors: Survivors, signatures: Iterable[SurvivorsSigned]
    ) -> Objection | None:
        """Check that the shares that unmask the sum of these survivors may leave, and return a refusal if not."""
        if len(signers(self._signer, cohort, survivors, signatures)) < cohort.threshold:
            return Declined(f"fewer than {cohort.threshold} known sites have signed the survivors")
        signed = self.sign(cohort, survivors)
        return None if isinstance(signed, SurvivorsSigned) else signed
