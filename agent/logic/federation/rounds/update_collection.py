"""The sites and regions of one round as its aggregator knows them: whom it waits for, and whose update is here.

Rule: an update has to be on this site's disk before it counts. It is fetched with the parameters that it started
from, if those are not the round's own; both stay until the round is over. Updates that are cut into parts are the
exception, and so are those of a large round: the sites that average them fetch them, and report those that they cannot
get.

A site that declines is not invited again until it asks for that (``volunteering``).
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import islice
from statistics import median
from typing import Literal

from agent.foundation.backoff import Backoff
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest, SiteId
from agent.foundation.link_limits import TRANSFER_ROUND_TRIPS, link_limit_s
from agent.foundation.state_machine_interface import NEVER
from agent.logic.bundles.error_summary import PASSING
from agent.logic.federation.rounds.data_comparison import DataComparison
from agent.logic.federation.rounds.deadline import (
    ASK_EVERY_S,
    ASKED_MAX,
    TIMED_SLACK,
    WAIT_S_MAX,
    SitePaces,
    TrainingProgress,
    ends_together,
    inherited_arrival_s,
    patience_s,
    timeout_s,
    worthwhile_wait_s,
)
from agent.logic.federation.rounds.sampling import RoundSample
from agent.logic.federation.rounds.sharded_averaging import UPDATES_AT_ONE_SITE
from agent.logic.federation.rounds.sum_interfaces import SiteSums
from agent.logic.federation.rounds.update_weighting import CountedUpdate, late_by, weighted_by_work
from agent.logic.federation.state.blob_pins import BlobPins
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.events import Doubt, FetchBlob, Progressed
from agent.logic.federation.state.job_register_transitions import (
    LEFT_OUT_MAX,
    Contributions,
    JobValue,
    LeftOut,
    blob_digest,
)
from agent.logic.federation.state.region import late_by as region_late_by
from agent.logic.federation.state.region import region_id
from agent.logic.federation.state.sum_memory import FORGOTTEN_SUMS, OTHER_TERMS
from agent.logic.training.built_in_metrics import CountsPool
from agent.logic.training.update_ranges import parts_of
from agent.wire.data_report import ColumnInfo, DataCheck, DataReport
from agent.wire.mesh_calls import PEERS_MAX, NoticeReply, Offer, OfferReply, Reply, UpdateParts
from agent.wire.messagepack_codec import pack

INVITE_TIMEOUT_S = 5.0
REMIND_S = 30.0
"""A sampled round that lacks updates asks its sites this often whether they still train.

Sites that no longer train are replaced. So are those that have the last samples of a shared dataset.
"""
DECLINED_S = 600.0
"""A round that lacks updates and has no site at work asks again after this time: a site's call may have been lost."""
GIVEN_UP_MAX = 32
"""When so many sampled sites have given up and none has an update, no more are drawn: the job's code is at fault."""
FETCH_TIMEOUT_S = 20.0
"""Time after which a fetch is repeated if it has neither a result nor received any data."""
FETCHES_TRIED = 3
"""After so many failed fetches an update is out of reach."""
NO_ANSWER = "no answer"
RETRY_MAX_S = 8.0
FETCH_RETRY = Backoff(first_s=0.2, max_s=RETRY_MAX_S)
DOUBTED_MAX = 8
"""When a round waits for at most this many sites, they are probed: one packet each, once a round."""
LEFT_LOOKED_AT = 64
"""While more updates than this are missing, the aggregator does not look for the last sites: each look goes through
the whole round, which takes a second in all if a thousand updates arrive."""
State = Literal["invited", "training", "offered", "fetched", "withdrawn", "out"]


@dataclass(slots=True)
class CohortMember:
    """What the aggregator knows of one site, or region, in this round."""

    state: State
    site: SiteId
    """The site that has offered the update, or may offer one."""
    region: str = ""
    offer: Offer | None = None
    reason: str = ""
    fetches: int = 0
    late_by: int = 0
    """Rounds between the one that its update was made for and this one."""
    is_final: bool = False
    """True if it has withdrawn, and further attempts would fail too (``Withdraw``)."""
    awaits_approval: bool = False
    """True if it takes no part until its operator approves the job's code."""
    objection: str = ""
    """The part of ``reason`` that says how its columns differ from those of other sites."""
    asked_at: float = 0.0
    after_s: float = 0.0
    """How long after the round's opening it was sampled; a replacement gets as much time as the others."""
    downloaded_s: float | None = None
    """How long after the round's opening it last said that the parameters were still arriving there."""
    is_remote: bool = False
    """True if its update is not fetched here, because other sites average it or it is not masked yet."""
    has_other_terms: bool = False
    """True if its key for a secure sum names other terms than this site's."""

    @property
    def has_given_up(self) -> bool:
        """Whether it has withdrawn, or has had to leave the job for good."""
        return self.state == "withdrawn" or self.reason == FORGOTTEN_SUMS

    @property
    def is_held_up(self) -> bool:
        """Whether it has withdrawn only for a while, and tries again by itself."""
        return self.state == "withdrawn" and self.reason in PASSING

    @property
    def blobs(self) -> tuple[Digest, ...]:
        """Blobs that have to be here to count the update; none if other sites fetch it."""
        if self.offer is None or self.is_remote:
            return ()
        return (self.offer.update, self.offer.base) if self.late_by else (self.offer.update,)


class CohortStatus(Struct):
    """How far a round is."""

    fetched: tuple[SiteId, ...]
    """Sites and regions whose updates are here, in the order of their ids."""
    open: tuple[SiteId, ...]
    """Sites and regions that the round still waits for."""
    close_at: float
    """When the round goes on without them."""
    link_s: float = 0.0
    """The slowest round trip to the open sites; of very many, to a sample."""


class Cohort:
    """Collects the updates of one round after the other."""

    def __init__(
        self,
        env: JobEnv,
        blob_pins: BlobPins,
        known: Callable[[int], Contributions | None],
        sums: SiteSums | None = None,
    ) -> None:
        """``known`` returns what a committed round counted, or None if this site has not read it.

        ``sums`` checks the keys of secure sums; without it, none is taken.
        """
        self._job, self._me, self._outbox, self._context = env
        self._blob_pins, self._known, self._sums = blob_pins, known, sums or SiteSums()
        self._regions = {region.name: region_id(region.name) for region in env.job.regions}
        self.entries: dict[SiteId, CohortMember] = {}
        """By site; by ``region.region_id`` for a region."""
        self._comparison = DataComparison()
        self.pool = CountsPool()
        """The counts that came with the updates, by site."""
        self._paces = SitePaces()
        self.training_progress = TrainingProgress(env.job.round_timeout_s)
        self.opened_at = 0.0
        self._arrived_s: list[float] = []
        self._arrived_at: list[float] = []
        self._refetch: dict[SiteId, float] = {}
        self._has_doubted = self._is_inherited = False
        self._unanswered: set[SiteId] = set()
        """Sites whose last invitation was not answered."""
        self._declined: dict[SiteId, CohortMember] = {}
        """Answers of the sites that take no part, from all rounds of this aggregator."""
        self._invited: list[SiteId] = []
        self._seats: RoundSample | None = None
        """None unless the job samples its sites."""
        self._spare: dict[SiteId, Offer] = {}
        """Updates of sites without a seat, which an earlier aggregator has invited or which run an older version."""
        self.without_samples: set[SiteId] = set()
        """Sites for which no samples of the job's shared dataset are left; the round does not wait for them."""

    def open(self, now: float, round_: int = 0, *, is_inherited: bool = False) -> None:
        """A round begins; ``is_inherited``: its sites may have begun it under an earlier aggregator."""
        self._is_inherited = is_inherited
        self._seats = RoundSample(self._job, round_) if self._job.sites_per_round else None
        self._spare, self._invited, self.without_samples = {}, [], set()
        self.entries, self._arrived_s, self._arrived_at, self.opened_at = {}, [], [], now
        self._comparison, self.pool = DataComparison(), CountsPool()
        self._refetch.clear()
        self.training_progress.open()
        self._has_doubted = False

    def close(self) -> None:
        """The round is over here."""
        self._refetch.clear()

    # --- who takes part --------------------------------------------------------------------------
    def invite(self, now: float, notify: Callable[[SiteId], None]) -> None:
        """Call ``notify`` for every living site that may take part and was not invited yet, or for a sample of them."""
        invited = []
        if self._seats is not None:
            self._seats.line_up(self._uninvited(now))
            self.fill_seats(now, notify)
            return
        for site in self._uninvited(now):
            if region := self.region(site):  # the region's delegate finds this site
                self.entries.setdefault(self._regions[region], CohortMember("training", site, region))
            elif self._enter(site, now).state == "invited":
                invited.append(site)
        for site in invited:
            notify(site)

    def _uninvited(self, now: float) -> Iterator[SiteId]:
        """Living sites that this round has not asked yet, or whose answer may have changed."""
        for site in self._context.alive():
            known = self.entries.get(site)
            if known is None or (
                known.state == "out"
                and site not in self._declined
                and (known.reason != NO_ANSWER or now - known.asked_at > INVITE_TIMEOUT_S)
            ):
                yield site

    def _enter(self, site: SiteId, now: float) -> CohortMember:
        """Note what is known of a site without asking it; it is ``invited`` if it has to be asked."""
        if self._context.is_outside(self._job, site):
            entry = CohortMember("out", site, reason="its jurisdiction is not allowed")
        elif self._context.is_too_large(self._job, site):
            entry = CohortMember("out", site, reason="its Atoll is too old for parameters of over 8 GiB; upgrade it")
        elif (self._job.is_protected and self._context.is_older(site)) or not self._context.may_hold(self._job, site):
            entry = CohortMember("out", site, reason="its Atoll is too old for this job; upgrade it")
        elif site == self._me:
            reason = self._context.refusal(self._job)
            awaits_approval = bool(reason) and self._context.awaits_approval(self._job)
            entry = CohortMember("out" if reason else "training", site, reason=reason, awaits_approval=awaits_approval)
        elif site in self._declined:
            entry = replace(self._declined[site])
        else:
            entry = CohortMember("invited", site, asked_at=now)
            self._invited += [] if site in self.entries else [site]
        self.entries[site] = entry
        return entry

    def fill_seats(self, now: float, notify: Callable[[SiteId], None]) -> None:
        """In a sampled round, call ``notify`` for the next sites until all seats are taken; also for this site."""
        if self._seats is None or self._fails_everywhere():
            return
        alive, invited = self._context.alive(), []
        for site in self._seats.draw(self._is_seated):
            known = self.entries.get(site)
            if site not in alive or (known is not None and known.state != "out"):
                continue
            if self._seat(site, now):
                invited.append(site)
        for site in invited:
            notify(site)

    def give_seats_back(self, sites: Iterable[SiteId], now: float, notify: Callable[[SiteId], None]) -> None:
        """Call ``notify`` for sites of the sample that were replaced because they were away or had declined."""
        if self._seats is None:
            return
        for site in sites:
            known = self.entries.get(site)
            if known is None or (known.state == "out" and now - known.asked_at > INVITE_TIMEOUT_S):
                self._declined.pop(site, None)
                self._seats.give_back(site)
                if self._seat(site, now):
                    notify(site)

    def _seat(self, site: SiteId, now: float) -> bool:
        """Enter a sampled site; return whether it has to be invited."""
        entry = self._enter(site, now)
        entry.after_s = now - self.opened_at
        if entry.state == "out":
            return False
        if (offer := self._spare.pop(site, None)) is not None:
            self._take(site, entry, offer, 0, now)
        return offer is None

    @property
    def drawn(self) -> int:
        """How many different sites this round has sampled so far."""
        return 0 if self._seats is None else len(self._seats.drawn)

    def _fails_everywhere(self) -> bool:
        states = Counter(entry.state for entry in self.entries.values())
        return states["withdrawn"] >= GIVEN_UP_MAX and not states["fetched"] + states["offered"]

    def _is_seated(self, site: SiteId) -> bool:
        """Whether a sampled site has delivered its update, or can be expected to."""
        entry = self.entries.get(site)
        if entry is None or entry.state in ("out", "withdrawn"):
            return False
        return entry.state == "fetched" or (site in self._context.alive() and entry.fetches <= FETCHES_TRIED)

    def remind(self, now: float, notify: Callable[[SiteId], None]) -> None:
        """Ask sites again whose answers may be out of date, because the round lacks updates."""
        is_stuck = not self.status().open
        for site, entry in list(self.entries.items()):
            if site in self._declined and is_stuck and now - entry.asked_at > DECLINED_S:
                del self._declined[site], self.entries[site]
            elif entry.state == "training" and self._may_be_replaced(site) and now - entry.asked_at > REMIND_S:
                self._ask_again(entry, now, notify)
            elif entry.state == "offered" and site not in self._refetch:
                self._fetch(site, entry, now)  # the round had gone on without it

    def _may_be_replaced(self, site: SiteId) -> bool:
        """Whether another site could have its seat, or its samples of a shared dataset."""
        return self._seats is not None or (bool(self.without_samples) and site not in self.without_samples)

    def volunteered(self, site: SiteId, now: float, notify: Callable[[SiteId], None]) -> bool:
        """Forget that ``site`` has declined or was held up; False if an earlier answer may still be on its way."""
        entry = self.entries.get(site)
        if entry is not None and entry.state == "invited":
            return False
        self._declined.pop(site, None)
        if entry is not None and (entry.state == "out" or entry.is_held_up):
            del self.entries[site]
        elif entry is not None and entry.state == "training" and self._seats:
            self._ask_again(entry, now, notify)  # its new process does not know of its seat
        return True

    def invite_again(self, site: SiteId, now: float, notify: Callable[[SiteId], None]) -> None:
        """Call ``notify`` for a site that trains, and if it does not answer, invite it again later."""
        if (entry := self.entries.get(site)) is not None and entry.state == "training":
            self._ask_again(entry, now, notify)

    def _ask_again(self, entry: CohortMember, now: float, notify: Callable[[SiteId], None]) -> None:
        if entry.site == self._me:
            self._enter(self._me, now).after_s = entry.after_s
        elif entry.site in self._context.alive():
            entry.state, entry.asked_at = "invited", now
            notify(entry.site)

    def peers(self, site: SiteId) -> tuple[SiteId, ...]:
        """Return some sites of the round from which ``site`` can fetch; each site gets a different selection."""
        invited, first = self._invited, int.from_bytes(site[:4], "big")
        return tuple(invited[(first + n) % len(invited)] for n in range(min(len(invited), PEERS_MAX)))

    def evaluators(self, round_: int) -> list[SiteId]:
        """The sites that evaluate the result of the last round, ``round_``; in a sampled job, only its sample."""
        alive, last = (self._context.alive(), self._known(round_) if self._job.sites_per_round else None)
        sampled = [entry.site for entry in last.entries if entry.site in alive] if last else []
        allowed = (site for site in sampled or alive if self._context.may_hold(self._job, site))
        return self.fitting((site for site in allowed if site not in self._declined), round_)

    def answered(self, site: SiteId, reply: Reply | None) -> None:
        """Note whether an invited site takes part; ``reply`` is None if it cannot be reached."""
        entry = self.entries.get(site)
        if entry is None or entry.state != "invited":
            return
        if isinstance(reply, NoticeReply):
            self._unanswered.discard(site)
        else:
            self._unanswered.add(site)
        if isinstance(reply, NoticeReply) and reply.participates:
            entry.state = "training"
        else:
            entry.state = "out"
            entry.reason = reply.reason if isinstance(reply, NoticeReply) else NO_ANSWER
            entry.awaits_approval = isinstance(reply, NoticeReply) and reply.awaits_approval
            if isinstance(reply, NoticeReply):
                self._declined[site] = replace(entry, after_s=0.0)

    def out_of_reach(self) -> tuple[SiteId, ...]:
        """Living sites that cannot be invited from here, or whose updates cannot be fetched."""
        alive = self._context.alive()
        unfetched = {
            entry.site
            for entry in self.entries.values()
            if entry.state == "offered" and entry.fetches > FETCHES_TRIED and not self._is_arriving(entry)
        }
        return tuple(sorted(site for site in self._unanswered | unfetched if site in alive))

    def at_work(self) -> int:
        """The number of living sites that have agreed to train and have no update yet, or whose update is arriving."""
        alive = self._context.alive()
        return sum(
            (entry.state == "training" and not entry.region and entry.site in alive) or self._is_arriving(entry)
            for entry in self.entries.values()
        )

    def region(self, site: SiteId) -> str:
        """The region for which ``site`` may speak; empty if it takes part by itself."""
        name = self._context.region(site) if self._regions else ""
        return name if name in self._regions else ""

    def fitting(self, sites: Iterable[SiteId], round_: int) -> list[SiteId]:
        """Return the ``sites`` whose columns, and whose region's columns, were not found to differ up to ``round_``."""
        check = self._data_check(round_)
        misfits = set(check.misfits if check else ())
        return [site for site in sites if misfits.isdisjoint((site, self._place(site)))]

    def _place(self, site: SiteId) -> SiteId:
        return self._regions.get(self.region(site), site)

    def withdrawn(self, sender: SiteId, reason: str, *, is_final: bool = False, data: DataReport | None = None) -> None:
        """The site will have no update for this round; its region may still have one."""
        if not self.region(sender):
            self._declined.pop(sender, None)
            self.entries[sender] = CohortMember("withdrawn", sender, reason=reason[:400], is_final=is_final)
            self._comparison.add(sender, data, 0)

    def region_withdrawn(self, sender: SiteId, reason: str) -> None:
        """The region of ``sender`` will have no update for this round; one that it has offered stays."""
        region = self.region(sender)
        known = self.entries.get(self._place(sender))
        if region and (known is None or known.offer is None):
            self.entries[self._place(sender)] = CohortMember("withdrawn", sender, region, reason=reason)

    def compare_data(self, round_: int) -> None:
        """Leave out updates that were trained on other columns than those of the others, and say so.

        In the first round this may change with each update, because the majority does.
        """
        objections = self._comparison.objections(self._data_check(round_ - 1))
        for place, entry in self.entries.items():
            if entry.objection:
                entry.reason = entry.reason.removesuffix(entry.objection)
                entry.state, entry.objection = "fetched" if entry.offer else "withdrawn", ""
            has_update = entry.state == "fetched"
            if place in objections and (has_update or entry.offer is None):
                who = f"region {entry.region}" if entry.region else self._context.name(entry.site)
                entry.objection = f"{'' if has_update else '; '}{who} {objections[place]}"
                entry.state, entry.reason = "withdrawn", entry.reason + entry.objection

    def data_check(self, round_: int, counted: Iterable[CountedUpdate]) -> DataCheck | None:
        """The outcome of ``compare_data``, for the round that counts these updates."""
        places = {self._regions[update.region] if update.region else update.site for update in counted}
        before = self._data_check(round_ - 1)
        # A region that is counted has told anew what there is to say about its sites.
        named = (*before.misfits, *(warning.site for warning in before.warnings)) if before else ()
        places |= {site for site in named if self._place(site) in places}
        return self._comparison.outcome(before, places)

    def columns(self, round_: int) -> tuple[ColumnInfo, ...]:
        """The columns that a committed round was trained on; empty if they are not known here."""
        check = self._data_check(round_)
        return () if check is None else check.columns

    def _data_check(self, round_: int) -> DataCheck | None:
        content = self._known(round_)
        return None if content is None else content.data

    def refuse(self, updates: Collection[Digest], reason: str) -> bool:
        """Leave out updates that no mean can be made with; return whether any was to be counted."""
        refused = [member for member in self.entries.values() if member.offer and member.offer.update in updates]
        for entry in refused:
            entry.state, entry.reason = "withdrawn", f"update refused: {reason}"[:400]
        return bool(refused)

    def drop_update(self, site: SiteId) -> None:
        """Forget the site's update, and wait for another one."""
        entry = self.entries[site]
        entry.state, entry.offer, entry.late_by, entry.is_remote = "training", None, 0, False

    def drop_unusable_keys(self) -> None:
        """Leave out keys with other terms, or whose signatures can no longer be checked.

        No site would mask its update in a cohort that has such a key.
        """
        for entry in self.entries.values() if self._job.is_masked else ():
            if entry.state == "fetched" and self._context.is_gone(entry.site):
                entry.state, entry.reason = "withdrawn", "it was revoked or retired"
            elif entry.state == "fetched" and entry.has_other_terms:
                entry.state, entry.reason = "withdrawn", OTHER_TERMS

    def differently_cut(self, places: Collection[SiteId]) -> set[Digest]:
        """Updates whose number of parts differs from that of most, because their files differ in size."""
        offers = {p: offer for p in places if (offer := self.entries[p].offer) is not None}
        own = offers.get(self._me)
        counts = Counter(len(offer.parts) for offer in offers.values())
        # This site's own update has the right number of parts. Without one, the larger number wins a tie: a small file
        # has few parts.
        usual = max(counts, key=lambda parts: (counts[parts], parts)) if own is None else len(own.parts)
        return {offer.update for offer in offers.values() if len(offer.parts) != usual}

    # --- updates ---------------------------------------------------------------------------------
    def collect(self, sender: SiteId, offer: Offer, value: JobValue, now: float, *, is_open: bool) -> OfferReply:
        """Note an update and fetch it; the reply ``collected`` promises nothing.

        Args:
            sender: the site that offers it.
            offer: the update.
            value: what the open round starts from.
            now: monotonic time, seconds.
            is_open: the round still collects updates.
        """
        region = self.region(sender)
        if not self._may_offer(sender, region, offer):
            return OfferReply("elsewhere")
        late = self._late_by(sender, region, offer, value)
        self._declined.pop(sender, None)  # older versions just begin to train when they can
        if late is not None and not self._was_sampled(sender, offer, late):
            if not late:
                self._spare[sender] = offer
            return OfferReply("collected")
        place = self._regions[region] if region else sender
        entry = self.entries.get(place) or CohortMember("training", sender, region)
        is_known = entry.offer is not None and entry.offer.update == offer.update
        if late is None or (not is_known and (not is_open or _keeps_other_update(entry, offer, region, late))):
            return OfferReply("stale")
        if is_open:
            self.entries[place] = entry
            was_from, entry.site = entry.site, sender
            # Do not fetch again what is complete here, nor what was refused.
            if not is_known or (entry.state == "offered" and was_from != sender):
                self._take(place, entry, offer, late, now)
        return OfferReply("collected")

    def _was_sampled(self, site: SiteId, offer: Offer, late: int) -> bool:
        """Whether the site had a seat in the round that the update was made for."""
        if self._seats is None:
            return True
        if not late:
            return site in self._seats.drawn
        own_round = self._known(offer.round)
        return own_round is not None and any(omission.site == site for omission in own_round.left_out)

    def _may_offer(self, sender: SiteId, region: str, offer: Offer) -> bool:
        """Whether ``sender`` may make this offer: only a region offers several rounds, up to the job's limit."""
        if not self._context.may_hold(self._job, sender):
            return False
        if self._job.is_masked:
            return self._is_key(sender, offer)
        if offer.key is not None or not self._is_cut_right(offer):
            return False
        if not region:
            return not offer.until and not self._job.privacy.secure_sum
        return 0 < offer.until - offer.after <= 1 + self._job.local_rounds_max

    def _is_key(self, sender: SiteId, offer: Offer) -> bool:
        """Whether the offer is nothing but a key that all sites of a cohort will accept."""
        key = offer.key
        if key is None or offer.parts or offer.until or offer.update != blob_digest(key.key):
            return False
        return (key.site, key.weight) == (sender, offer.samples) and self._sums.is_signed(offer.round, offer.base, key)

    def _is_cut_right(self, offer: Offer) -> bool:
        most = parts_of(self._job)
        if most == 1 or not offer.parts:
            return most == 1 and not offer.parts
        return len(offer.parts) <= most and offer.update == blob_digest(pack(UpdateParts(offer.parts)))

    def _take(self, place: SiteId, entry: CohortMember, offer: Offer, late: int, now: float) -> None:
        entry.state, entry.offer, entry.late_by, entry.fetches = "offered", offer, late, 0
        entry.reason = entry.objection = ""
        entry.is_remote = bool(offer.parts) or offer.key is not None or self._is_large()
        entry.has_other_terms = offer.key is not None and not self._sums.has_same_terms(offer.key)
        self._comparison.add(place, offer.data, offer.samples, entry.region)
        self.pool.put(entry.site, offer.counts)
        # Also for this site's own update, as it may make a newer one meanwhile.
        for blob in entry.blobs:
            self._blob_pins.borrow(blob)
        if all(self._context.is_held(blob) for blob in entry.blobs):
            self._fetched(place, entry, now)
        else:
            self._fetch(place, entry, now)

    def _is_large(self) -> bool:
        """Whether more sites take part than one site should fetch the updates of."""
        if self._job.robust_rule:  # the rule compares whole updates
            return False
        taking_part = (entry for entry in self.entries.values() if entry.state != "out")
        return next(islice(taking_part, UPDATES_AT_ONE_SITE, None), None) is not None

    def _late_by(self, sender: SiteId, region: str, offer: Offer, value: JobValue) -> int | None:
        """How many rounds late an update is; None if this round may not count it."""
        open_round, most = value.round + 1, self._job.staleness_max
        if offer.round == open_round and offer.base == value.parameters:
            return 0
        if self._job.is_masked:  # a late update would be alone in its sum
            return None
        if region:
            return region_late_by(region, offer, open_round, most, self._known)
        return late_by(sender, offer.round, offer.base, open_round, most, self._known)

    def blob_arrived(self, digest: Digest, now: float) -> None:
        """Count an update as fetched once all its blobs are here."""
        for place, entry in self.entries.items():
            if entry.state != "offered" or digest not in entry.blobs:
                continue
            if all(blob == digest or self._context.is_held(blob) for blob in entry.blobs):
                self._refetch.pop(place, None)
                self._fetched(place, entry, now)

    def blob_missing(self, digest: Digest, now: float) -> None:
        """Fetch the blob again after a growing pause."""
        for place, entry in self.entries.items():
            if entry.state == "offered" and digest in entry.blobs:
                self._refetch[place] = now + FETCH_RETRY.pause_s(entry.fetches)

    def unreachable(self, updates: Collection[Digest], now: float) -> None:
        """Parts of these updates cannot be fetched: wait until the sites that made them are seen again."""
        for place, entry in self.entries.items():
            if entry.state == "fetched" and entry.offer and entry.offer.update in updates:
                entry.state = "offered"
                entry.fetches += 1
                self._refetch[place] = now + FETCH_RETRY.pause_s(entry.fetches)

    def drop_offline(self, now: float) -> None:
        """Count no update that is only at a site which has gone offline."""
        alive = self._context.alive()
        remote = (entry for entry in self.entries.values() if entry.is_remote and entry.site not in alive)
        self.unreachable({member.offer.update for member in remote if member.offer}, now)

    def _fetch(self, place: SiteId, entry: CohortMember, now: float) -> None:
        if entry.is_remote:
            if entry.site in self._context.alive():
                self._fetched(place, entry, now)
            else:
                self._refetch[place] = now + RETRY_MAX_S
            return
        missing = [blob for blob in entry.blobs if not self._context.is_held(blob)]
        entry.fetches = 1 if self._is_arriving(entry) else entry.fetches + 1
        self._refetch[place] = now + link_limit_s(FETCH_TIMEOUT_S, self._context.link_s(entry.site))
        self._outbox.emit(*(FetchBlob(blob, (entry.site,)) for blob in missing if not self._context.is_arriving(blob)))

    def _is_arriving(self, entry: CohortMember) -> bool:
        return entry.state == "offered" and any(map(self._context.is_arriving, entry.blobs))

    def _fetched(self, place: SiteId, entry: CohortMember, now: float) -> None:
        entry.state = "fetched"
        was_counted_on = bool(entry.fetches and not entry.blobs)
        if not (entry.late_by or was_counted_on):  # those do not show how long this round takes
            took_s = now - self.opened_at - entry.after_s
            if self._job.round_seconds:  # only the time around the training tells how long to wait for others
                work = entry.offer and entry.offer.work
                took_s = max(0.0, took_s - (work.seconds if work else self._job.round_seconds))
            self._paces.arrived(place, took_s)
            if self._is_inherited and entry.offer is not None:
                took_s = inherited_arrival_s(self._job, took_s, entry.offer)
            self._arrived_s.append(took_s)
            self._arrived_at.append(now)
        self._outbox.emit(Progressed())
        self._doubt_the_last()

    def _doubt_the_last(self) -> None:
        """Once most updates are here, have the last sites probed: one of them may have been killed."""
        if self._has_doubted or len(self.entries) - len(self._arrived_s) > LEFT_LOOKED_AT:
            return
        open_ = self.status().open
        if len(open_) > min(DOUBTED_MAX, len(self._arrived_s)):
            return
        self._has_doubted = True
        entries = (self.entries[place] for place in open_)
        self._outbox.emit(*(Doubt(entry.site) for entry in entries if entry.site != self._me))

    # --- status ----------------------------------------------------------------------------------
    def status(self) -> CohortStatus:
        """Whose updates are here, whom the round waits for, and until when."""
        alive = self._living_places()
        fetched = {place for place, entry in self.entries.items() if entry.state == "fetched"}
        open_ = tuple(
            place
            for place, entry in self.entries.items()
            if entry.state in ("invited", "training", "offered") and place in alive and not self._is_idle(place)
        )
        if self._seats is not None:
            seated = self._seats.first(fetched.__contains__)
            fetched = {*seated, *(site for site in fetched if self.entries[site].late_by)}
            open_ = open_ if len(seated) < self._job.sites_per_round else ()
        wait_s = patience_s(self._arrived_s, self._paces.of(open_)) if open_ else 0.0
        link_s = max((self._context.link_s(self.entries[place].site) for place in open_[:ASKED_MAX]), default=0.0)
        wait_s = link_limit_s(wait_s, link_s, 2 * TRANSFER_ROUND_TRIPS)  # the parameters go there, and an update back
        # How long a round takes is not known before its first update has come.
        longest_s = self._fastest_s + self._job.round_timeout_s
        last_s = max((self.entries[place].after_s for place in open_), default=0.0)
        close_at = self.opened_at + last_s + min(wait_s, longest_s) + self._job.round_seconds * (1 + TIMED_SLACK)
        return CohortStatus(tuple(sorted(fetched)), open_, close_at, link_s)

    def waits_until(self, status: CohortStatus, last: Contributions | None) -> float:
        """Return when the round after ``last`` goes on without a minority, if the job ``ends_together``."""
        here = len(status.fetched)
        if not ends_together(self._job) or len(status.open) >= here or not self._arrived_at:
            return NEVER
        if any(self.entries[place].state == "offered" for place in status.open):
            return NEVER  # its work is done, and only has to travel
        return median(self._arrived_at) + worthwhile_wait_s(self._job, self._arrived_s, status.open, here, last)

    def _is_idle(self, place: SiteId) -> bool:
        return place in self.without_samples and self.entries[place].offer is None

    def have_most_data(self, status: CohortStatus, now: float) -> bool:
        """Whether sites that still train have more data than all updates that are here."""
        return self.training_progress.have_most(status.open, self._count_samples(status.fetched), self.opened_at, now)

    def downloads(self, site: SiteId, now: float) -> None:
        """Note that the round's parameters are still arriving at a site."""
        if (entry := self.entries.get(site)) is not None:
            entry.downloaded_s = now - self.opened_at

    def awaits_transfers(self, status: CohortStatus, now: float) -> bool:
        """Whether an overdue round goes on waiting, because parameters or updates are on their way.

        If that concerns most sites or most data, it waits as long as it takes. For the others it waits until the job's
        time-out, unless they have been too late twice in a row.
        """
        open_s = now - self.opened_at
        slow = [place for place in status.open if self._is_in_transfer(self.entries[place], open_s)]
        if len(slow) >= len(status.fetched) or self._count_samples(slow) > self._count_samples(status.fetched):
            return open_s < WAIT_S_MAX
        return self._is_in_time(open_s) and not all(map(self._paces.is_given_up, slow))

    def awaits_slower_sites(self, status: CohortStatus, now: float) -> bool:
        """Whether an overdue round goes on waiting, because it is a long one and a site still makes progress.

        If the job ``ends_together``, it also waits for a majority, which may have had to fetch the parameters first.
        """
        if ends_together(self._job) and len(status.open) > len(status.fetched):
            return self._is_in_time(now - self.opened_at)
        is_long = timeout_s(self._job, self._fastest_s) > self._job.round_timeout_s
        awaited = [place for place in status.open if not self._paces.is_given_up(place)]
        open_s = now - self.opened_at
        if not (is_long and awaited and self._is_in_time(open_s)):
            return False
        if len(status.open) > ASKED_MAX:  # so many are not asked for their progress
            return open_s - self._job.round_seconds < patience_s(self._arrived_s)
        return self.training_progress.is_any_at_work(awaited, self._fastest_s, now)

    @property
    def _fastest_s(self) -> float:
        return min(self._arrived_s, default=0.0)

    def _is_in_time(self, open_s: float) -> bool:
        return open_s - self._job.round_seconds < self._fastest_s + timeout_s(self._job, self._fastest_s)

    def _is_in_transfer(self, entry: CohortMember, open_s: float) -> bool:
        """Whether the site's update is arriving, or it has not had the usual time since it got the parameters."""
        if self._is_arriving(entry):
            return True
        if entry.downloaded_s is None:
            return False
        usual_s = min(patience_s(self._arrived_s), timeout_s(self._job, self._fastest_s)) + self._job.round_seconds
        return open_s < entry.downloaded_s + 2 * ASK_EVERY_S + usual_s  # one answer may be lost

    def _count_samples(self, places: Iterable[SiteId]) -> int:
        offers = (self.entries[place].offer for place in places)
        return sum(offer.samples for offer in offers if offer is not None)

    def left_out(self, counted: Collection[SiteId], now: float) -> tuple[LeftOut, ...]:
        """Participants that are not counted, and why."""
        found = [
            LeftOut(entry.site, why[:200], entry.region)
            for place, entry in self.entries.items()
            if place not in counted and not self._is_idle(place) and (why := self._missing_because(place, entry, now))
        ]
        return tuple(found[:LEFT_OUT_MAX])

    def _missing_because(self, place: SiteId, entry: CohortMember, now: float) -> str:
        """Why the update is missing; empty for a site that takes no part."""
        after = f"not in time, after {now - self.opened_at:.0f} s"
        match entry.state:
            case "withdrawn":
                return f"gave up: {entry.reason}"
            case "offered":
                return f"{after}: its update was offered, but had not arrived"
            case "training" if not entry.region and entry.site not in self._context.alive():
                return "it went offline or was drained"
            case "training":
                known = self.training_progress.of(place)
                far = "" if known is None else f" ({known.done:.0%} of {known.samples} samples)"
                return f"{after}: it still trained{far}"
            case "invited":
                return NO_ANSWER
            case _:
                return NO_ANSWER if entry.reason == NO_ANSWER else ""

    def _living_places(self) -> Collection[SiteId]:
        alive = self._context.alive()
        if not self._regions:
            return alive
        return {self._regions.get(self._context.region(site), site) for site in alive}

    def list_updates(self, places: Iterable[SiteId]) -> tuple[CountedUpdate, ...]:
        """The updates of these sites and regions, as they are now."""
        entries = (self.entries[place] for place in places)
        return weighted_by_work(
            [CountedUpdate(entry.offer, entry.site, entry.region, entry.late_by) for entry in entries if entry.offer]
        )

    def closed(self, status: CohortStatus, now: float) -> None:
        """The round goes on without the sites that are late."""
        self._paces.closed(status.open, max(0.0, now - self.opened_at - self._job.round_seconds))

    def woke(self, now: float, *, is_open: bool) -> None:
        """Fetch again what is due."""
        for place in [place for place, at in self._refetch.items() if now >= at]:
            del self._refetch[place]
            entry = self.entries.get(place)
            if entry is not None and entry.state == "offered" and is_open:
                self._fetch(place, entry, now)

    def wake_at(self) -> float:
        """When the next fetch is due."""
        return min(self._refetch.values(), default=NEVER)


def _keeps_other_update(entry: CohortMember, offer: Offer, region: str, late_by: int) -> bool:
    """True if the update that ``entry`` has already, which is not that of ``offer``, takes precedence."""
    if entry.offer is None:
        return False
    if region and entry.state == "fetched":
        # Keep the one that covers more rounds: its maker was told that it is here, and offers it no more.
        return entry.offer.until >= offer.until
    return bool(late_by) and not entry.late_by
