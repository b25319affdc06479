"""Secure sums of simulated sites, with blobs that name what was masked.

Nothing is encrypted. A masked blob names its cohort and the keys of the vectors in it, and shares name the survivors
that they are for, so it shows exactly whether masks would cancel and what an aggregator could open.
"""

from ast import literal_eval
from hashlib import sha256
from typing import Any

from agent.foundation.ids import Digest, SiteId
from agent.logic.federation.state import events as job_events
from agent.logic.federation.state.events import JobEffect, JobEvent, SumEffect
from agent.logic.training.update_ranges import parts_of
from agent.simulation.job_checks import carried_of, mean_of, named, summed_metrics
from agent.simulation.job_site import FleetAccess, JobSite
from agent.simulation.job_site_effects import SimulatedEffects, carries
from agent.simulation.secure_sums.malicious_aggregator import MaliciousAggregator
from agent.wire.mesh_calls import NoticeReply, Offer
from agent.wire.messagepack_codec import pack
from agent.wire.secure_sum_messages import MaskedVector, SumCohort

MASKED = b"masked\0"


def _name(cohort: SumCohort) -> bytes:
    return sha256(pack(cohort)).digest()[:8]


class SimulatedSums:
    """Carries out the effects of secure sums, and records what leaves the sites."""

    def __init__(self, fleet: FleetAccess, effects: SimulatedEffects) -> None:
        """``effects`` holds the blobs."""
        self._fleet, self._effects = fleet, effects
        self._liar = MaliciousAggregator(fleet)

    def watch(self, site: JobSite, effect: JobEffect) -> None:
        """Look at an effect that is carried out in a job with secure sums."""
        message: object = None
        if isinstance(effect, job_events.Ask):
            message = effect.message
        elif isinstance(effect, job_events.SendReply):
            message = effect.reply
        elif isinstance(effect, job_events.ReleaseTrainer) and not effect.is_paused:
            site.secrets = {secret for secret in site.secrets if secret[0] != effect.job.id}
        is_of_region = isinstance(message, Offer) and message.until
        if isinstance(message, Offer | NoticeReply) and message.metrics and not is_of_region:
            self._fleet.evidence.leaks.append(f"site {site.index} tells its own metrics")
        self._liar.hear(site, message)

    def perform(self, site: JobSite, effect: SumEffect) -> None:
        """Do the work after a random time; it may fail."""
        job = effect.job
        if isinstance(effect, job_events.ForgetSecrets):
            site.secrets = {secret for secret in site.secrets if secret[0] != job.id or secret[1] > effect.until}
            return
        fleet, token = self._fleet, effect.token
        try:
            event, blobs = self._result(site, effect)
        except _Unheld:
            kind = type(effect).__name__
            fleet.evidence.unheld.append(f"site {site.index}: {kind} of what it does not hold")
            event, blobs = job_events.WorkFailed(token, "a blob is missing"), []
        if self._effects.fails(fleet.scenario.work_failure):
            event, blobs = job_events.WorkFailed(token, "it failed"), []
        boot = site.boot_epoch

        def end() -> None:
            for data in blobs:
                self._effects.hold(site, named(data), data)
                fleet.feed(site, job_events.BlobStored(named(data)))
            if fleet.lives(site, boot):
                fleet.feed(site, event, job.id)

        self._effects.after(fleet.rng.uniform(*fleet.scenario.work_s) / 4, site, end)

    def _result(
        self, site: JobSite, effect: job_events.Mask | job_events.SumWork | job_events.OpenShares | job_events.Unmask
    ) -> tuple[JobEvent, list[bytes]]:
        token = effect.token
        if isinstance(effect, job_events.Mask | job_events.OpenShares):
            if (effect.job.id, effect.cohort.round, effect.key) not in site.secrets:
                return job_events.WorkFailed(token, "the key is gone", cause="site"), []
            if isinstance(effect, job_events.Mask):
                return self._mask(site, effect)
            return self._open(site, effect), []
        if isinstance(effect, job_events.Unmask):
            return self._unmask(site, effect)
        return self._add(site, effect)

    def _add(self, site: JobSite, effect: job_events.SumWork) -> tuple[JobEvent, list[bytes]]:
        token = effect.token
        if isinstance(effect, job_events.JoinMasked):
            data = _blob([term for digest in effect.ranges for term in self._read(site, digest)])
            return job_events.WorkDone(token, named(data)), [data]
        inputs = (
            effect.parts
            if isinstance(effect, job_events.AddMasked)
            else tuple(digest for _, digest in effect.envelopes)
        )
        terms = {digest: self._read(site, digest)[0] for digest in inputs}
        spoilt = tuple(digest for digest in inputs if self._effects.is_poisoned(named(terms[digest][2][0])))
        if spoilt:
            return job_events.WorkFailed(token, "it is spoilt", spoilt), []
        (kind, *others) = {term[:2] for term in terms.values()}
        keys = sorted(key for term in terms.values() for key in term[2])
        data = _blob([(*(("mixed", b"") if others else kind), keys)])
        return job_events.WorkDone(token, named(data)), [data]

    def _read(self, site: JobSite, digest: Digest) -> list[Any]:
        if digest not in site.blobs:
            raise _Unheld
        terms: list[Any] = literal_eval(self._fleet.evidence.blobs[digest].removeprefix(MASKED).decode())
        return terms

    def _mask(self, site: JobSite, effect: job_events.Mask) -> tuple[JobEvent, list[bytes]]:
        cohort, book = effect.cohort, self._fleet.books[effect.job.id]
        book.masked_for.setdefault((site.index, cohort.round), set()).add(cohort)
        has_update = named(effect.key) in book.updates and not effect.job.evaluate_only
        kinds = ["envelope", *range(parts_of(effect.job) if has_update else 0)]
        blobs = [_blob([(kind, _name(cohort), [effect.key])]) for kind in kinds]
        envelope, *parts = map(named, blobs)
        return job_events.Masked(effect.token, MaskedVector(envelope, tuple(parts))), blobs

    def _open(self, site: JobSite, effect: job_events.OpenShares) -> JobEvent:
        self._read(site, effect.tally)
        opened = self._fleet.books[effect.job.id].opened_for
        opened.setdefault(effect.cohort, set()).add(effect.survivors)
        return job_events.SharesOpened(effect.token, _shares(site.id, effect.cohort, effect.survivors))

    def _unmask(self, site: JobSite, effect: job_events.Unmask) -> tuple[JobEvent, list[bytes]]:
        cohort, job = effect.cohort, effect.job
        counted = [key for key in cohort.keys if key.site in effect.survivors]
        found = [] if effect.masked is None else self._read(site, effect.masked)
        kinds = ["envelope", *range(parts_of(job) if found else 0)]
        wanted = [(kind, _name(cohort), sorted(key.key for key in counted)) for kind in kinds]
        right = {sender for sender, data in effect.shares if data == _shares(sender, cohort, effect.survivors)}
        if self._read(site, effect.tally) + found != wanted or len(right) < cohort.threshold:
            self._fleet.evidence.unheld.append(f"the masks of round {cohort.round} do not cancel")
        metrics = summed_metrics(effect.survivors, cohort.base)
        if not found:
            return job_events.Unmasked(effect.token, None, metrics=metrics), []
        if not {cohort.base, effect.carried or cohort.base} <= site.blobs:
            raise _Unheld
        weighted = [(named(key.key), key.weight, None) for key in counted]
        mean = mean_of(cohort.base, [*weighted], effect.carried)
        blobs = [mean, carried_of(mean)] if carries(job) else [mean]
        carried = named(blobs[1]) if carries(job) else None
        return job_events.Unmasked(effect.token, named(mean), len(mean), carried, metrics), blobs


class _Unheld(Exception):
    """Work needs a blob that is not on the site's disk."""


def _blob(terms: list[Any]) -> bytes:
    """``terms``: for each part or envelope in it, which one it is, its cohort, and the keys of its vectors."""
    return MASKED + repr(terms).encode()


def _shares(site: SiteId, cohort: SumCohort, survivors: tuple[SiteId, ...]) -> bytes:
    return sha256(site + _name(cohort) + b"".join(survivors)).digest()
