"""Gives this site's masked sums for a data set's statistics to another site, if the operator and the label allow it."""

import asyncio
import logging
import os
from dataclasses import replace

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from agent.config.sections.datasets import DatasetSection
from agent.config.settings import SiteSettings
from agent.daemon.core.site_names import name_of
from agent.daemon.core.state_machine_driver import Driver
from agent.drivers.database.audit_log import AuditLog
from agent.drivers.datasets.labelled_residency import OUTDATED, is_outdated
from agent.drivers.system.clock import wall_s
from agent.features.privacy.daemon.privacy_ledgers import PrivacyLedgers
from agent.features.privacy.drivers.dataset_sums_process import read_sums
from agent.features.privacy.logic.data_statistics.masked_sums import SECURE_SITES_MIN, SPANS, OwnSums, request_digest
from agent.features.privacy.logic.data_statistics.request import StatisticsRequest, parse_request
from agent.features.privacy.logic.data_statistics.sums import CELL_ROWS_MIN
from agent.features.privacy.logic.data_statistics.worker_messages import SumsFailed, SumsRequest
from agent.features.privacy.logic.secure_sums.site_secret import SECRET_BYTES
from agent.foundation.errors import AtollError, Busy, Refused
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.logic.audit.egress_report import STATISTICS_OF
from agent.logic.audit.hash_chain import Decision
from agent.logic.audit.refusals import TEXT_CHARS_MAX, RefusedRequests, decision_about
from agent.logic.bundles.column_kinds import column_name
from agent.logic.identity.admin_names import admin_title
from agent.logic.identity.certificates import is_signed_with
from agent.logic.identity.publisher_scope import check_kind
from agent.logic.identity.publishers import holder_of
from agent.logic.identity.submitters import author_of, key_of_submitter
from agent.logic.training.column_lists import ALL
from agent.logic.training.minimum_privacy import grouping_refusal
from agent.wire.catalog_documents import Submitter
from agent.wire.mesh_calls import REPLIES, Declined, Reply
from agent.wire.residency_matching import is_within, stays_within
from agent.wire.statistics_messages import (
    DataSums,
    MaskedSums,
    MaskedSumsRequest,
    NoSumsYet,
    StatisticsOfferRequest,
    signed_text,
)

SIGNED_S_MAX = 3600.0
"""How far a request's time may be from this site's: a large fleet takes minutes, and clocks differ."""
WAIT_S = 10.0
"""How long a call waits for the sums; then the caller asks again, so that it notices a site that has gone."""
KEPT_S = 60.0
"""How long sums wait for a caller that asks again."""
REQUESTS_AT_ONCE_MAX = 4
"""Most requests that wait or are in progress. They run one at a time, because each has the whole table in memory."""
OFFERS_MAX = 8
"""Sums that wait for the other sites to read their data; each takes up to 4 MiB. The oldest give way."""
REASON_CHARS_MAX = 400

_log = logging.getLogger("atoll.statistics")


class _Offered(Struct):
    """Sums that wait for their cohort.

    They are only in memory, so a restarted site cannot use them in a second cohort.
    """

    wanted: StatisticsOfferRequest
    bound: DatasetSection
    own: OwnSums
    occasion: str
    """For the audit log."""


class StatisticsContribution:
    """Answers ``StatisticsOfferRequest`` and ``MaskedSumsRequest``."""

    def __init__(
        self, settings: SiteSettings, driver: Driver, audit: AuditLog, ledgers: PrivacyLedgers, started_s: float
    ) -> None:
        """``started_s``: the Unix time of the site's start. No process starts before a request needs one."""
        self._settings, self._driver, self._site, self._audit = settings, driver, driver.site, audit
        self._ledgers = ledgers
        self._reading = asyncio.Lock()
        self._sums: dict[str, asyncio.Task[DataSums | SumsFailed]] = {}
        """By the text of their request."""
        self._offered: dict[bytes, _Offered] = {}
        self._answered: set[bytes] = set()
        """Digests of the requests that this site has answered, kept for as long as their signatures may be valid."""
        self._started_s = started_s
        self._masking = asyncio.Lock()

    def reconfigure(self, settings: SiteSettings) -> None:
        """Use these settings. Sums that were begun under other settings are dropped, and their callers ask again."""
        if settings.datasets != self._settings.datasets:
            for reading in self._sums.values():
                reading.cancel()
            self._sums.clear()
        self._settings = settings

    def checked(self, sender: SiteId, wanted: StatisticsOfferRequest) -> tuple[StatisticsRequest, str]:
        """Return the request, and who has signed it.

        Raises:
            UsageError: it is none, or was not signed lately for ``sender`` by somebody who may submit jobs.
        """
        submitters = [
            submitter for submitter in self._site.catalog.of_kind(Submitter) if author_of(submitter) == wanted.author
        ]
        trust = self._site.trust
        key, who = trust.admins().get(wanted.author), admin_title(wanted.author, trust.admin_names())
        if key is None and (key := key_of_submitter(wanted.author, submitters)) is not None:
            who = submitters[0].name
        if key is None and (holder := holder_of(wanted.author, self._site.catalog, int(wall_s() * 1000))):
            if holder.refusal is not None:
                raise holder.refusal
            check_kind(holder, "job")
            key, who = Ed25519PublicKey.from_public_bytes(holder.key), holder.name
        if key is None or not is_signed_with(key, wanted.signature, signed_text(wanted.request)):
            raise Refused(
                "the request for statistics is not signed by an admin or a submitter",
                mend="name another key with --admin-key FILE, or have this one added: atoll submitter add NAME PUBLIC",
            )
        request = parse_request(wanted.request)
        if request.site != sender.hex():
            raise Refused("the request for statistics was signed for another site")
        if abs(request.at - wall_s()) > SIGNED_S_MAX:
            raise Refused(
                "the time in the request for statistics is more than an hour from the site's",
                mend="set the clocks, and ask again",
            )
        return request, who

    async def answer(self, sender: SiteId, wanted: StatisticsOfferRequest | MaskedSumsRequest) -> Reply:
        """An offer or masked sums, once the audit log has them; ``sender`` may be this site."""
        try:
            if isinstance(wanted, MaskedSumsRequest):
                return await self._masked(sender, wanted)
            return await self._offer(sender, wanted)
        except AtollError as error:
            return Declined(str(error)[:REASON_CHARS_MAX])

    async def _offer(self, sender: SiteId, wanted: StatisticsOfferRequest) -> Reply:
        request, who = self.checked(sender, wanted)
        bound = self._settings.datasets.get(request.dataset)
        if bound is None or self._site.is_behind:
            return NoSumsYet(has_data=bound is not None)
        what = STATISTICS_OF + request.dataset
        if why := self._refusal(sender, request, bound):
            refusal = RefusedRequests(what, f"site {name_of(self._site, sender)}", f"{who}: {why}")
            self._audit.note(decision_about(refusal, self._site.me), int(wall_s() * 1000))
            return Declined(why[:REASON_CHARS_MAX])
        if not self._site.settings.can_train:
            raise Refused(self._site.settings.why_not)
        digest = request_digest(wanted.request)
        if (offered := self._offered.get(digest)) is not None and offered.bound == bound:
            await self._record(sender, request, offered, "the same offer again", offered.own.offer)
            return offered.own.offer
        self._check_new(digest, request)
        reading = self._started(wanted.request, bound)
        await asyncio.wait({reading}, timeout=WAIT_S)
        is_outdated = self._settings.datasets.get(request.dataset) != bound
        if not reading.done() or reading.cancelled() or is_outdated:
            return NoSumsYet(has_data=True)
        self._sums.pop(wanted.request, None)
        if isinstance(sums := reading.result(), SumsFailed):
            return Declined(sums.summary[:REASON_CHARS_MAX])
        self._check_new(digest, request)  # two calls may have waited for this reading
        self._answered.add(digest)
        asyncio.get_running_loop().call_later(2 * SIGNED_S_MAX, self._answered.discard, digest)
        paid = await self._ledgers.pay_for_statistics(request, sums)
        sums = replace(paid, label=bound.residency, is_by_person=sums.is_by_person)
        floor = bound.privacy
        masked_min = max(SECURE_SITES_MIN, floor.colluders + 2) if floor.secure_sum else 0
        sites_min = max(request.sites_min, floor.sites_min, masked_min)
        own = OwnSums(self._site.me, self._site.signer, wanted.request, sums, sites_min, os.urandom(SECRET_BYTES))
        names = ", ".join(column.name for column in sums.columns)
        purpose = " for a job" if request.is_for_job else ""
        purpose += f" with epsilon {request.epsilon:g}" if request.epsilon else ""
        purpose += f" for each {request.group_column!r:.80}" if request.group_column else ""
        offered = _Offered(wanted, bound, own, f"asked by {who}{purpose}")
        told = f"{sums.rows} rows, {len(sums.columns)} columns: {names}"
        await self._record(sender, request, offered, told, own.offer)
        self._offered[digest] = offered
        if len(self._offered) > OFFERS_MAX:
            del self._offered[next(iter(self._offered))]
        asyncio.get_running_loop().call_later(SIGNED_S_MAX, self._offered.pop, digest, None)
        return own.offer

    def _check_new(self, digest: bytes, request: StatisticsRequest) -> None:
        """Check that a signature gets one offer.

        With a second, the asking site could subtract two totals, or use up a budget.

        Raises:
            Refused: it has got one, or may have before a restart.
        """
        if digest in self._answered:
            raise Refused("it has served this signed request already", mend="ask again")
        if request.at < self._started_s:
            raise Refused("it has started after the request was signed", mend="ask again, or set the clocks")

    async def _masked(self, sender: SiteId, wanted: MaskedSumsRequest) -> Reply:
        if (offered := self._offered.get(wanted.request)) is None:
            raise Refused("it has restarted, or has had many other requests since it read its data")
        request, _ = self.checked(sender, offered.wanted)
        offered.own.join(wanted.cohort)
        async with self._masking:
            reply = MaskedSums(await asyncio.to_thread(offered.own.masked_row, wanted))
        if self._settings.datasets.get(request.dataset) != offered.bound:
            raise Refused("its operator has changed the dataset's settings meanwhile")
        sites = len(wanted.cohort.keys)
        told = f"sum {wanted.level + 1} of {len(SPANS)}, "
        told += f"masked among {sites} sites" if sites > 1 else "without a mask, as the only site"
        await self._record(sender, request, offered, told, reply)
        if wanted.level == len(SPANS) - 1:
            self._offered.pop(wanted.request, None)
        return reply

    async def _record(
        self, receiver: SiteId, request: StatisticsRequest, offered: _Offered, told: str, reply: Reply
    ) -> None:
        decision = Decision(
            "other",
            f"{offered.occasion}: {told}"[:TEXT_CHARS_MAX],
            receiver,
            offered.bound.residency,
            len(REPLIES.pack(reply)),
            STATISTICS_OF + request.dataset,
        )
        await self._audit.write(decision, int(wall_s() * 1000))

    def _refusal(self, sender: SiteId, request: StatisticsRequest, bound: DatasetSection) -> str:
        """Why the operator's settings keep the sums here; empty if they do not."""
        if not bound.statistics:
            return f'its operator can allow it with statistics = ["*"] in [datasets.{request.dataset}]'
        if bound.privacy.epsilon_total and not request.epsilon:
            return "its dataset has a privacy budget; ask with atoll dataset describe --epsilon"
        if why := _grouping_refusal(request.group_column, bound):
            return why
        identities, label = self._site.identities, bound.residency
        identity = self._site.identity if sender == self._site.me else identities.get(sender)
        place = "" if identity is None else identity.claims.jurisdiction
        only = f"its statistics may be in {', '.join(label)} only"
        if not is_within(place, label, identities.groups):
            return f"{only}; ask at a site there"
        if request.is_for_job and not stays_within(request.residency, label, identities.groups):
            return f"{only}; the job's residency is {', '.join(request.residency) or 'anywhere'}"
        return ""

    def _started(self, request: str, bound: DatasetSection) -> asyncio.Task[DataSums | SumsFailed]:
        """The task that reads the data for this request.

        Raises:
            Busy: too many others wait.
        """
        if request not in self._sums:
            if len(self._sums) >= REQUESTS_AT_ONCE_MAX:
                raise Busy("it is busy with other requests for statistics", mend="ask again later")
            self._sums[request] = self._driver.spawn(self._read(request, bound))
        return self._sums[request]

    async def _read(self, request: str, bound: DatasetSection) -> DataSums | SumsFailed:
        training = self._settings.training
        limits = (training.memory_bytes, training.code.reader_memory_bytes)
        memory_bytes = min((limit for limit in limits if limit), default=0)
        data = bound.local_data()
        # Original data beside samples need not have the key that requests have.
        has_key = bound.person and (not bound.collect or bound.path.is_relative_to(self._settings.samples_dir))
        persons = max(data.minimum.persons, CELL_ROWS_MIN if has_key else 0)
        data = replace(data, minimum=replace(data.minimum, persons=persons))
        async with self._reading:
            if is_outdated(bound.path, bound.residency):
                found: DataSums | SumsFailed = SumsFailed(OUTDATED, OUTDATED)
            else:
                found = await read_sums(SumsRequest(data, bound.statistics, request, memory_bytes))
        if isinstance(found, SumsFailed):
            # The reason may have a cell, and admins of other sites can read this log.
            dataset = parse_request(request).dataset
            _log.warning("no statistics of %s: %s; run atoll doctor", dataset, found.summary)
        asyncio.get_running_loop().call_later(KEPT_S, self._forget, request, asyncio.current_task())
        return found

    def _forget(self, request: str, reading: object) -> None:
        if self._sums.get(request) is reading:
            del self._sums[request]


def _grouping_refusal(column: str, bound: DatasetSection) -> str:
    allowed = {*map(column_name, (bound.person, *bound.statistics))}
    if column and allowed.isdisjoint((ALL, column_name(column))):
        return f"its dataset's settings person and statistics do not name the column {column!r:.80}"
    return grouping_refusal(column, bound.person, bound.privacy, "--group-column {}")
