"""A round's mean that several sites make together: in ranges of the parameters, or in groups of the updates.

If a job cuts its updates (``ranges``), only the site that made an update has all of it. Each of several sites fetches
one part of every update, averages those (``RangeWorker``), and gives the result to the aggregator, which joins the
ranges (``RangeCoordinator``). So no link carries all updates.

A round with many whole updates is averaged by a tree of two levels, by the same means. Its updates are divided into
groups, a site of each group makes the group's mean as a single range, and the aggregator averages these means, each
with the weight of its group. With n updates, no site fetches much more than the square root of n.

Rules:

- The ranges are made from exactly the updates that the round counts. Every site gets the same list, which is fixed
  when the work begins. If one of its updates cannot be fetched or counted, all ranges are dropped, and the
  aggregator begins again without that update. Each range then goes to the same site, which still has the other parts.
- The aggregator drops an update only if it sees for itself that its site is gone, or if it fails itself to make the
  range that another site has reported. That site may be cut off, or may lie.
- Every site makes the same bytes for a range. If a site is gone, refuses or is slow, another one is asked; the
  aggregator comes last.
- Nothing is on disk but the blobs. If the aggregator, or its successor, asks again, a range is made again. Results
  stay until the round is committed.
- In a job that older sites do not read, the parts are fetched while the round still collects (``fetch_early``).
"""

from collections import Counter, deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace
from math import isqrt
from typing import Literal

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest, SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.federation.rounds.aggregator_watch import ENDED_HERE
from agent.logic.federation.rounds.fetched_parts import FETCHES_MAX, FetchedParts, fetches_max, in_fetching_order
from agent.logic.federation.rounds.helper_introductions import HelperIntroductions
from agent.logic.federation.rounds.update_weighting import CountedUpdate
from agent.logic.federation.state.effect_queue import SOURCES_MAX, JobEnv
from agent.logic.federation.state.events import AddMasked, AggregateRange, FetchBlob, ForgetBlob, Label, SendReply
from agent.logic.federation.state.job_register_transitions import JobValue
from agent.logic.federation.state.transfer_calls import STILL_ARRIVING, TICK_S, says_arriving
from agent.logic.training.missing_protection import NO_PRIVACY_FEATURE
from agent.logic.training.update_ranges import parts_of
from agent.wire.catalog_documents import RANGES_MAX, Job
from agent.wire.mesh_calls import Declined, Done, RangeNotSummed, RangeSummed, Reply, Summand, SumRange

UPDATES_AT_ONE_SITE = 32
"""Larger rounds are averaged in groups. For fewer updates, the second transfer takes longer than it saves."""
GROUP_HELPERS_MAX = 3
"""Sites of a group that are asked for its mean before the aggregator makes it."""
GROUPS_MAX = 64
"""The groups decide how a mean is rounded, so all releases must have the same limit."""
WORKS_MAX = RANGES_MAX
"""Most ranges at a time: the last remaining site may have to make all ranges of a round."""
UNWANTED_MAX = 2 * FETCHES_MAX * WORKS_MAX
"""Most fetches that are remembered after their range was given up."""

Then = Callable[[Reply, float], None]

SUM_TIMEOUT_S = 20.0
"""Time-out of a ``SumRange`` call. A site that needs longer goes on, and the next call waits for the same work."""
TURNS_MAX = 3
"""Times that each site is asked for one range; after that, no site can help."""
NEXT_S = 0.01
PAUSE_S = 0.5


@dataclass(slots=True)
class _Work:
    wanted: SumRange
    inputs: frozenset[Digest]
    """Parts of updates, and older parameters that late updates started from."""
    asking: list[Then]
    to_fetch: deque[tuple[Digest, tuple[SiteId, ...]]] = field(default_factory=deque)
    under_way: set[Digest] = field(default_factory=set)
    missing: set[Digest] = field(default_factory=set)
    has_progressed: bool = False
    """A blob has arrived since the last probe. Small parts come too fast to be seen arriving."""
    token: int = -1
    result: Digest | None = None


class RangeWorker:
    """The ranges that this site makes for one job."""

    def __init__(self, env: JobEnv) -> None:
        self._job, self._me, self._outbox, self._context = env
        self._works: list[_Work] = []
        self._parts = FetchedParts(env)
        self._unwanted: dict[Digest, None] = {}
        self._value: JobValue | None = None
        self._is_over = False

    # --- what is needed --------------------------------------------------------------------------
    def needs(self, digest: Digest) -> bool:
        """Whether a range needs the blob."""
        if digest in self._parts.kept:
            return True
        return any(digest in work.inputs or digest in (work.wanted.base, work.result) for work in self._works)

    @property
    def kept(self) -> set[Digest]:
        """All blobs that ranges need."""
        results = {work.result for work in self._works if work.result is not None}
        return results.union(self._parts.kept, *(work.inputs | {work.wanted.base} for work in self._works))

    # --- asked -----------------------------------------------------------------------------------
    def called(self, call: int, sender: SiteId, wanted: SumRange, now: float) -> None:
        """Answer the aggregator's call once the range is made."""
        self.sum(sender, wanted, lambda reply, _: self._outbox.emit(SendReply(call, reply)), now)

    def sum(self, sender: SiteId, wanted: SumRange, then: Then, now: float) -> None:
        """Make a range; ``then`` takes ``RangeSummed``, ``RangeNotSummed`` or ``Declined``.

        ``sender`` has the parameters that the round started from.
        """
        if reason := self._refusal(sender, wanted):
            then(Declined(reason), now)
            return
        if wanted.is_early:
            self._parts.fetch_early(wanted)
            then(Done(), now)
            return
        # The epoch does not matter: a new aggregator can use what the last one had made.
        is_probe, wanted = wanted.is_probe, replace(wanted, epoch=0, is_probe=False)
        work = next((known for known in self._works if known.wanted == wanted), None)
        if work is None:
            if len(self._works) >= WORKS_MAX:
                self._end(self._works[0], Declined("other ranges came"), now)
            inputs = (blob for summand in wanted.summands for blob in (summand.part, summand.started_from))
            work = _Work(wanted, frozenset(blob for blob in inputs if blob is not None), [then])
            self._works.append(work)
            self._begin(work, sender, now)
        elif work.result is not None:
            self._give(work, work.result)
            then(RangeSummed(work.result), now)
        elif is_probe and (work.has_progressed or any(map(self._context.is_arriving, work.under_way))):
            work.has_progressed = False
            then(STILL_ARRIVING, now)
        else:
            # A site that asks again has given up its earlier call; at most two aggregators ask at a time.
            work.asking = [*work.asking[-1:], then]

    def _refusal(self, sender: SiteId, wanted: SumRange) -> str:
        value = self._value
        if self._is_over:
            return ENDED_HERE
        if value is None or sender != value.aggregator or wanted.epoch != value.epoch:
            return "not the aggregator, as far as is known here"
        if wanted.round != value.round + 1:
            return "not the round that is open, as far as is known here"
        if not wanted.part < wanted.parts or not wanted.summands:
            return "there is no such part"
        if not self._context.may_hold(self._job, self._me):
            return "the job's residency does not allow it here"
        has_protections = self._context.refusal(self._job) != NO_PRIVACY_FEATURE
        return "" if has_protections and self._context.can_aggregate() else "this site does not aggregate"

    def _begin(self, work: _Work, sender: SiteId, now: float) -> None:
        self._parts.stop_fetching()
        sources: dict[Digest, list[SiteId]] = {work.wanted.base: [sender]}
        for summand in in_fetching_order(work.wanted):
            sources.setdefault(summand.part, []).append(summand.site)
            if summand.started_from is not None:
                sources.setdefault(summand.started_from, []).append(summand.site)
        for digest, sites in sources.items():
            if not self._context.is_held(digest):
                work.to_fetch.append((digest, tuple(sites[:SOURCES_MAX])))
        self._go_on(work, now)

    def _go_on(self, work: _Work, now: float) -> None:
        while work.to_fetch and len(work.under_way) < fetches_max(work.wanted):
            digest, sites = work.to_fetch.popleft()
            work.under_way.add(digest)
            self._unwanted.pop(digest, None)
            self._outbox.emit(Label(digest, self._job.residency, readers=()), FetchBlob(digest, sites))
        if work.to_fetch or work.under_way:
            return
        if work.missing:
            self._parts.keep(work.inputs)
            self._end(work, self._missing_reply(work), now)
            return
        wanted, work.token = work.wanted, self._outbox.number()
        if self._job.is_masked:
            parts = tuple(summand.part for summand in wanted.summands)
            self._outbox.emit(AddMasked(work.token, self._job, wanted.round, parts))
            return
        part = (wanted.part, wanted.parts)
        self._outbox.emit(AggregateRange(work.token, self._job, wanted.round, wanted.base, wanted.summands, part))

    def _missing_reply(self, work: _Work) -> Reply:
        parts = tuple(
            summand.part
            for summand in work.wanted.summands
            if summand.part in work.missing or summand.started_from in work.missing
        )
        if not parts:
            return Declined("the parameters of the round could not be fetched")
        return RangeNotSummed(parts, (), "parts of updates could not be fetched")

    # --- blobs and work --------------------------------------------------------------------------
    def blob_arrived(self, digest: Digest, now: float) -> None:
        """Go on with the ranges that waited for the blob."""
        self._parts.fetch_ended(digest)
        for work in tuple(self._works):
            if digest in work.under_way:
                work.under_way.discard(digest)
                work.has_progressed = True
                self._go_on(work, now)
        if digest in self._unwanted:
            del self._unwanted[digest]
            self._outbox.emit(ForgetBlob(digest))

    def blob_missing(self, digest: Digest, now: float) -> None:
        """Note that a part is missing; the aggregator decides what becomes of its update."""
        self._unwanted.pop(digest, None)
        self._parts.fetch_ended(digest)
        for work in tuple(self._works):
            if digest in work.under_way:
                work.under_way.discard(digest)
                work.missing.add(digest)
                self._go_on(work, now)

    def work_done(self, token: int, digest: Digest, now: float) -> bool:
        """Answer with the range; return False if it is not wanted."""
        work = self._by_token(token)
        if work is None:
            return False
        work.token, work.result = -1, digest
        self._give(work, digest)
        self._answer(work, RangeSummed(digest), now)
        return True

    def _give(self, work: _Work, result: Digest) -> None:
        """Let only the aggregator fetch a result, because it may be the mean of only a few updates."""
        assert self._value is not None, "only the aggregator's calls are taken"
        if makes_result_ranges(self._job):  # all sites fetch it, once the aggregator has told them its digest
            self._outbox.emit(Label(result, self._job.residency))
        elif result not in work.inputs:  # the mean of a single update is that update, which has its label
            readers = (self._value.aggregator,)
            self._outbox.emit(Label(result, self._job.residency, readers=readers))

    def work_failed(self, token: int, reason: str, culprits: tuple[Digest, ...], now: float) -> None:
        """Answer that the range cannot be made."""
        work = self._by_token(token)
        if work is not None:
            self._parts.keep(work.inputs)
            spoiled = RangeNotSummed((), culprits, reason[:400])
            self._end(work, spoiled if culprits else Declined(reason[:400]), now)

    def _by_token(self, token: int) -> _Work | None:
        return next((work for work in self._works if work.token == token), None)

    # --- given up --------------------------------------------------------------------------------
    def moved(self, value: JobValue, now: float) -> None:
        """Drop the ranges of earlier rounds: the register holds ``value``."""
        if value.state != "running" or (self._value is not None and self._value.round != value.round):
            self._forget(*self._parts.release())
        self._value = value
        for work in tuple(self._works):
            if work.wanted.round <= value.round or value.state != "running":
                self._end(work, Declined("the job has moved on"), now)

    def end(self, now: float) -> None:
        """The job is over."""
        self._is_over = True
        self._forget(*self._parts.release())
        for work in tuple(self._works):
            self._end(work, Declined(ENDED_HERE), now)

    def _end(self, work: _Work, reply: Reply, now: float) -> None:
        self._works.remove(work)
        self._answer(work, reply, now)
        self._forget({*work.inputs, *(() if work.result is None else (work.result,))}, work.under_way)

    def _forget(self, blobs: set[Digest], under_way: set[Digest]) -> None:
        """Remove the blobs; those that are ``under_way`` when they arrive."""
        held = (digest for digest in sorted(blobs - under_way - self._parts.kept) if self._context.is_held(digest))
        self._outbox.emit(*(ForgetBlob(digest) for digest in held))
        if len(self._unwanted) < UNWANTED_MAX:
            self._unwanted.update(dict.fromkeys(sorted(under_way)))

    def _answer(self, work: _Work, reply: Reply, now: float) -> None:
        asking, work.asking = work.asking, []
        for then in asking:
            then(reply, now)


class RangesEnded(Struct):
    """The outcome of a mean that is made in ranges."""

    ranges: tuple[Digest, ...]
    """All ranges of the mean, in their order, on this site's disk; empty if it failed."""
    missing: frozenset[Digest] = frozenset()
    """Updates that could not be fetched just now."""
    spoiled: frozenset[Digest] = frozenset()
    """Updates that cannot be counted."""
    reason: str = ""
    groups: tuple[Summand, ...] = ()
    """If ``ranges`` are the means of several groups: each with its weight."""
    owners: tuple[SiteId, ...] = ()
    """The site that has made each of ``ranges``."""


def makes_result_ranges(job: Job) -> bool:
    """Whether the job's ranges are those of a ``RoundResult``, so that the aggregator does not join them."""
    return job.has_small_results and parts_of(job) > 1


def groups_of(counted: Sequence[CountedUpdate]) -> list[tuple[CountedUpdate, ...]]:
    """Divide a round's updates into groups, alike at every aggregator.

    A site's id decides its group, so that the other groups keep their means if one update drops out.
    """
    count = min(isqrt(len(counted)), GROUPS_MAX) if len(counted) > UPDATES_AT_ONE_SITE else 1
    groups: list[list[CountedUpdate]] = [[] for _ in range(count)]
    for update in counted:
        groups[int.from_bytes(update.site[:8], "big") % count].append(update)
    return [tuple(group) for group in groups if group]


@dataclass(slots=True, eq=False)
class _Range:
    part: int | None
    """None: whole updates."""
    counted: tuple[CountedUpdate, ...]
    order: tuple[SiteId, ...]
    """The sites that are asked for it, in turn."""
    site: SiteId | None = None
    asks: int = 0
    """Sites that were asked for it so far."""
    joins: int = 0
    began_at: float = 0.0
    """When the present site was asked first, or has last said that its files are arriving."""
    asked_at: float = 0.0
    again_at: float = NEVER
    result: Digest | None = None
    reports: int = 0
    """Times that another site has said that it cannot fetch or count some of the updates."""
    state: Literal["open", "asked", "reported", "fetching", "here"] = "open"
    """``reported``: it waits until this site has made the ranges that were reported before."""

    @property
    def summands(self) -> tuple[Summand, ...]:
        return tuple(update.summand(self.part) for update in self.counted)


class RangeCoordinator:
    """Has several sites compute the ranges of one round's mean."""

    def __init__(
        self,
        env: JobEnv,
        range_worker: RangeWorker,
        borrow: Callable[[Digest], None],
        ended: Callable[[RangesEnded, float], None],
    ) -> None:
        """``range_worker``: this site's own; ``borrow`` keeps a range until the round is over here.

        ``ended`` is called once for each ``begin`` that is not stopped.
        """
        self._borrow, self._env = borrow, env
        self._introductions = HelperIntroductions(env)
        self._job, self._me, self._outbox, self._context = env
        self._range_worker, self._ended = range_worker, ended
        self._ranges: list[_Range] = []
        self._wanted: SumRange | None = None
        self._round = 0
        self._owners: dict[int, SiteId] = {}
        """For each range of that round, the site that was last asked to fetch its parts."""
        self._fetched_early: dict[tuple[int, SiteId], set[Digest]] = {}
        """By range and site, the updates of which it has been told."""
        self._number = 0
        """Number of calls of ``begin`` and ``stop``: replies to earlier requests are ignored."""

    def begin(
        self,
        round_: int,
        epoch: int,
        base: Digest,
        counted: Sequence[CountedUpdate],
        now: float,
        *,
        is_alone: bool = False,
    ) -> None:
        """Have the mean of ``counted`` made; all these updates have equally many parts, or none.

        ``is_alone``: this site makes every range itself.
        """
        if self._wanted is not None:
            self.stop()
        self._number += 1  # ends the calls of ``fetch_early``, whose introductions stay
        # The same order everywhere, since it changes a sum of floats.
        counted = tuple(sorted(counted, key=lambda update: update.offer.update))
        parts = len(counted[0].offer.parts)
        self._wanted = SumRange(self._job.id, epoch, round_, base, 0, parts or 1, ())
        # This site comes last, as its link receives all results.
        if parts:
            helpers = [] if is_alone else self._helpers(counted, round_)
            self._share_out(round_, [*helpers, self._me], parts, most=parts)
            self._ranges = [_Range(part, counted, self._order_of(part, helpers)) for part in range(parts)]
            self._introductions.tell(counted, self._owners.values())  # one call for all ranges
        else:
            groups, alive = groups_of(counted), self._context.alive()
            for group in groups:
                helpers = [] if is_alone or len(groups) == 1 else self._helpers(group, round_)
                helpers.sort(key=lambda site: -alive.get(site, 0.0))
                self._ranges.append(_Range(None, group, (*helpers[:GROUP_HELPERS_MAX], self._me)))
        number = self._number
        for span in self._ranges:
            # A range that this site had made earlier may have ended the work already.
            if number == self._number:
                self._assign(span, now)

    def fetch_early(
        self, round_: int, epoch: int, base: Digest, offered: Sequence[CountedUpdate], expected: int, now: float
    ) -> None:
        """Have the parts of the updates so far fetched, while the round waits for more, ``expected`` in all.

        Only sites that have delivered get ranges, and only their share. ``begin`` gives away the rest.
        """
        parts, number = len(offered[0].offer.parts), self._number
        offered = [update for update in offered if len(update.offer.parts) == parts]
        sites = self._helpers(offered, round_) + ([self._me] if parts >= expected else [])
        self._share_out(round_, sites, parts, most=max(1, parts // expected))
        owners = dict(self._owners)

        def call_owners(at: float) -> None:
            for part, owner in owners.items() if number == self._number else ():
                told = self._fetched_early.setdefault((part, owner), set())
                summands = tuple(update.summand(part) for update in offered if update.offer.update not in told)
                told.update(update.offer.update for update in offered)
                wanted = SumRange(self._job.id, epoch, round_, base, part, parts, summands, is_early=True)
                if summands and owner == self._me:
                    self._range_worker.sum(self._me, wanted, lambda _reply, _now: None, at)
                elif summands:
                    self._outbox.ask(owner, wanted, SUM_TIMEOUT_S, lambda _reply, _now: None)

        self._introductions.tell(offered, owners.values())
        self._introductions.when_told(offered, call_owners, now)

    def _share_out(self, round_: int, sites: Sequence[SiteId], parts: int, *, most: int) -> None:
        """Give each range without an owner among ``sites`` to the first that has the fewest, up to ``most``."""
        if round_ != self._round:
            self._round, self._owners, self._fetched_early = round_, {}, {}
        self._owners = {part: site for part, site in self._owners.items() if part < parts and site in sites}
        loads = Counter(self._owners.values())
        for part in range(parts):
            if part in self._owners:
                continue
            site = min(sites, key=loads.__getitem__, default=None)
            if site is None or loads[site] >= most:
                return
            self._owners[part] = site
            loads[site] += 1

    def _order_of(self, part: int, helpers: Sequence[SiteId]) -> tuple[SiteId, ...]:
        """Return the range's owner, and then the sites that replace it: first those without a range."""
        owner, owners = self._owners[part], set(self._owners.values())
        turn = part % max(1, len(helpers))
        others = sorted((*helpers[turn:], *helpers[:turn]), key=owners.__contains__)
        return (owner, *(site for site in (*others, self._me) if site != owner))

    def _helpers(self, counted: Sequence[CountedUpdate], round_: int) -> list[SiteId]:
        """Return the other unmetered sites that have made these updates; each round starts with a different site."""
        others = sorted({update.site for update in counted} - {self._me})
        turn = round_ % max(1, len(others))
        turned = (*others[turn:], *others[:turn])
        return [
            site for site in turned if self._context.may_hold(self._job, site) and not self._context.is_metered(site)
        ]

    def stop(self) -> None:
        """Drop all ranges."""
        self._number += 1
        self._ranges, self._wanted = [], None
        self._introductions = HelperIntroductions(self._env)

    @property
    def waiting_for(self) -> str:
        """What is missing, for people."""
        left = sum(span.state != "here" for span in self._ranges)
        if not left:
            return ""
        what = "means of groups" if self._ranges[0].part is None else "ranges of the mean"
        return f"{left} of {len(self._ranges)} {what}"

    # --- asking ----------------------------------------------------------------------------------
    def _assign(self, one: _Range, now: float) -> None:
        """Ask the next living site for the range."""
        one.again_at, one.result, one.joins = NEVER, None, 0
        alive = self._context.alive()
        for _ in one.order:
            if one.asks >= TURNS_MAX * len(one.order):
                what = "a group's mean" if one.part is None else f"range {one.part} of the mean"
                self._fail(RangesEnded((), reason=f"no site makes {what}"), now)
                return
            site = one.order[one.asks % len(one.order)]
            one.asks += 1
            if site == self._me or site in alive:
                one.began_at = now
                self._ask(one, site, now)
                return

    def _ask(self, one: _Range, site: SiteId, now: float, *, is_probe: bool = False) -> None:
        assert self._wanted is not None, "begun"
        one.site, one.state = site, "asked"
        if one.part is not None:
            self._owners[one.part] = site
        wanted = replace(self._wanted, part=one.part or 0, summands=one.summands, is_probe=is_probe)
        number, asks = self._number, (one.asks, one.joins)

        def is_current() -> bool:
            return number == self._number and asks == (one.asks, one.joins) and one.state == "asked"

        def answered(reply: Reply | None, at: float) -> None:
            if is_current():
                self._answered(one, site, reply, at)

        def call(at: float) -> None:
            if is_current():
                one.asked_at = at
                self._outbox.ask(site, wanted, SUM_TIMEOUT_S, answered)

        if site == self._me:
            self._range_worker.sum(self._me, wanted, answered, now)
        else:
            self._introductions.tell(one.counted, (site,))
            self._introductions.when_told(one.counted, call, now)

    def _answered(self, one: _Range, site: SiteId, reply: Reply | None, now: float) -> None:
        match reply:
            case RangeSummed(digest):
                one.result = digest
                self._borrow(digest)
                if self._context.is_held(digest):
                    one.state = "here"
                    self._check_next_report(now)
                    self._end_if_all_here(now)
                else:
                    one.state = "fetching"
                    self._outbox.emit(FetchBlob(digest, (site,)))
            case RangeNotSummed() if one.part is None and site != self._me:
                one.order, one.asks = (self._me,), 0  # that site may be cut off, or may lie
                self._put_off(one, now)
            case RangeNotSummed(missing, spoiled, reason) if self._updates_of(one, missing, spoiled):
                unfetched = self._updates_of(one, missing)
                if site == self._me:
                    self._fail(RangesEnded((), unfetched, self._updates_of(one, spoiled), reason), now)
                else:
                    self._reported(one, site, unfetched, now)
            case None if (
                now - one.asked_at >= SUM_TIMEOUT_S - TICK_S
                and site in self._context.alive()
                and now - one.began_at < max(self._job.round_timeout_s - SUM_TIMEOUT_S, SUM_TIMEOUT_S)
            ):
                one.joins += 1
                self._ask(one, site, now, is_probe=True)
            case Declined() if says_arriving(reply):
                one.joins, one.began_at = one.joins + 1, now
                self._ask(one, site, now)
            case _:
                self._put_off(one, now)

    def _reported(self, one: _Range, site: SiteId, missing: Collection[Digest], now: float) -> None:
        """Handle another site's report of parts that it could not fetch or count."""
        one.reports += 1
        if missing and one.reports == 1:  # their sites may have missed or forgotten that it is allowed to
            self._introductions.forget(missing, site)
            one.joins += 1
            self._ask(one, site, now)
        else:
            one.state, one.site = "reported", None
            self._check_next_report(now)

    def _check_next_report(self, now: float) -> None:
        """Make a reported range here, one at a time: if an update is at fault, all owners report it."""
        if any(span.reports and span.order == (self._me,) and span.state != "here" for span in self._ranges):
            return
        if one := next((span for span in self._ranges if span.state == "reported"), None):
            one.order, one.asks = (self._me,), 0
            self._assign(one, now)

    def _updates_of(self, one: _Range, *parts: tuple[Digest, ...]) -> frozenset[Digest]:
        """The updates to which these parts belong; unknown digests are ignored."""
        updates = {counted.summand(one.part).part: counted.offer.update for counted in one.counted}
        return frozenset(updates[part] for some in parts for part in some if part in updates)

    def _put_off(self, one: _Range, now: float) -> None:
        """Ask the next site soon; pause after each turn, as all may fail for the same reason."""
        one.state, one.site = "open", None
        one.again_at = now + (NEXT_S if one.asks < len(one.order) else PAUSE_S)

    def _fail(self, ended: RangesEnded, now: float) -> None:
        self.stop()
        self._ended(ended, now)

    def _end_if_all_here(self, now: float) -> None:
        if self._ranges and all(span.state == "here" for span in self._ranges):
            ranges = tuple(span.result for span in self._ranges if span.result is not None)
            groups = tuple(
                Summand(mean, self._me, sum(summand.weight for summand in span.summands), None)
                for span, mean in zip(self._ranges, ranges, strict=True)
                if span.part is None and len(ranges) > 1
            )
            owners = tuple(span.site or self._me for span in self._ranges)
            self.stop()
            self._ended(RangesEnded(ranges, groups=groups, owners=owners), now)

    # --- news ------------------------------------------------------------------------------------
    def blob_arrived(self, digest: Digest, now: float) -> None:
        """Note a range that is here; end when all are."""
        for span in self._ranges:
            if span.state == "fetching" and span.result == digest:
                span.state = "here"
        self._end_if_all_here(now)

    def blob_missing(self, digest: Digest, now: float) -> None:
        """Have the range made again: the site that made it may be gone."""
        for span in tuple(self._ranges):
            if span.state == "fetching" and span.result == digest:
                self._put_off(span, now)

    def view_changed(self, now: float) -> None:
        """Ask other sites for the ranges of sites that are gone."""
        alive = self._context.alive()
        for span in tuple(self._ranges):
            if span.state in ("asked", "fetching") and span.site != self._me and span.site not in alive:
                self._put_off(span, now)

    def drop_offline(self, now: float) -> None:
        """End the work if a range that is not made yet needs the update of a site that is gone.

        Its owner would notice that only when its fetch has timed out.
        """
        alive, is_held = self._context.alive(), self._context.is_held
        missing = frozenset(
            update.offer.update
            for span in self._ranges
            if span.state not in ("fetching", "here")
            for update in span.counted
            if update.site not in alive and not (span.site == self._me and is_held(update.summand(span.part).part))
        )
        if missing:
            self._fail(RangesEnded((), missing, reason="sites have gone offline"), now)

    def woke(self, now: float) -> None:
        """Ask again what is due."""
        for span in tuple(self._ranges):
            if now >= span.again_at and span in self._ranges:
                self._assign(span, now)

    def wake_at(self) -> float:
        """When a range is to be asked for again."""
        return min((span.again_at for span in self._ranges), default=NEVER)
