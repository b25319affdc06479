"""Decides when this site claims the next epoch to become the job's aggregator, or asks others to.

Claims are ordered by rendezvous hashing and staggered, so that normally one site proposes; nothing breaks when
several do. The committee comes first (its sites are the steadiest, and hold the parameters): its members claim one
turn apart, and a turn follows their round trips. A member that votes for another site's claim waits for its outcome.
A claim that is pre-empted gives way, and the next one waits for a random time that doubles. Members that cannot
aggregate then nominate other sites (``aggregator_nomination``). Only after all that do the other sites that follow the
job claim by themselves, each after a fresh read.

If epochs pass without a result, the next claim waits longer: a fault that every aggregator meets, such as a full disk
everywhere, must not cause a storm of claims. A site that cannot call some living site claims later than sites that
can call all.

Two sites behind different routers may each reach a third and not one another. Membership holds both alive, since
others vouch for them. If each claimed the next epoch whenever it cannot reach the other, no round would ever end. So
a site that is cut off from a living aggregator first asks sites that it can reach to take over
(``TakeoverRequests``): one that reaches both claims the epoch instead. If they cannot reach the aggregator either, it
is gone, and this site claims.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from random import Random

from agent.foundation.backoff import Backoff
from agent.foundation.ids import Digest, SiteId
from agent.foundation.link_limits import link_limit_s
from agent.foundation.state_machine_interface import NEVER
from agent.logic.election.candidate_order import Candidate, claim_order, turn_s, turns_before
from agent.logic.election.proposer import PRE_EMPTED
from agent.logic.election.unique_ballots import quorum_of
from agent.logic.federation.rounds.aggregator_nomination import Nominations
from agent.logic.federation.rounds.metered_aggregation import cheaper_sites
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.job_register import Committed, Outcome, Register
from agent.logic.federation.state.job_register_transitions import JobValue, claim
from agent.logic.training.code_report_filter import NEEDS_DATA, NO_PYTORCH
from agent.logic.training.missing_protection import NO_PRIVACY_FEATURE
from agent.wire.mesh_calls import Declined, Done, Reply, TakeOver

NOMINATION_TURNS = 6
"""Turns that sites outside the committee leave for a nominated site to read the register and claim."""
RIVAL_TURNS = 3
"""Turns that a member waits after it has voted for another site: both phases of that claim, and a read."""
RIVALS_MAX = 8
"""Most votes that postpone one claim; a site that proposes without end must not keep all others from claiming."""
BACKOFF_MAX_TURNS = 32
NOMINATED_S = 60.0
"""For this long a nominated site claims without waiting for others."""
IDLE_EPOCH_PAUSE = Backoff(first_s=1.0, max_s=60.0)
CUT_OFF_PAUSE_S = 1.0
"""Extra pause of a site that cannot call every living site."""
METERED_WAIT_MIN_S, METERED_WAIT_MAX_S = 5.0, 60.0
"""How long a metered site leaves an epoch to others. It always waits a little, as it sees none just after its start."""
TAKE_OVER_S = 10.0
"""Time that a site which agreed to take over has to do it."""

ASK_TIMEOUT_S = 5.0
ASKED_MAX = 4
"""Most sites asked in one epoch; if none of them takes over, this site claims."""
NOT_REACHED = "the aggregator cannot be reached from here either"
NOT_KNOWN = "this epoch is not known here yet"
CANNOT_AGGREGATE = "this site does not aggregate"
STILL_FETCHING = "this site still fetches the job's files"
STILL_READING = "this site allows the job's code, and is still reading it"
NOT_APPROVED = "this site's operator may still approve the job's code"
NOT_ALLOWED = "the job's code may not run at this site"
CODE_FAILED = "the job's code has failed here: "
UNABLE = "this site cannot begin the job: "
UNABLE_S = 60.0
"""After failing to make a job's first parameters, a site leaves that to others for this long."""

SEARCHES_MAX = 4
FAULTS_SHOWN_MAX = 3
SEARCH_PAUSE_S = 1.0
"""Pause before asking again: the others may first have to read which site aggregates now, and a site that has just
started knows few others."""


class AggregatorClaim:
    """Schedules and makes this site's claims of one job."""

    def __init__(self, env: JobEnv, register: Register, rng: Random, settled: Callable[[Outcome, float], None]) -> None:
        """``settled`` is called with the outcome of each claim, or of the read that has made it needless."""
        self._job, self._me, self._outbox, self._context = env
        self._register, self._rng, self._settled = register, rng, settled
        self.nominations = Nominations(env)
        self._env, self._defers_since = env, NEVER
        self._nominated_until = 0.0
        self._is_hurried = False
        """This site was nominated after it had scheduled its claim."""
        self.failures = 0
        """Claims in a row that no majority has decided."""
        self.collisions = 0
        """How many of the latest of these failed claims were pre-empted by another site's claim."""
        self._rivals = 0
        self._undecided: tuple[int, bytes] | None = None
        """Expected epoch and operation of the last claim, if it may still be committed."""
        self._at = NEVER
        self.is_under_way = self.is_paused = False
        self._idle_epochs = 0
        """Epochs in a row in which the job made no progress."""
        self._requests = TakeoverRequests(env, register.timeout_s)
        self._asking: tuple[int, ...] | None = None
        """Progress of the register when this site began to ask others to take over."""
        self._is_asked = False
        """The aggregator or another site wants this one to take over."""
        self._unable_until = 0.0
        self._unable_because = ""

    def unable(self, fault: str, now: float, *, is_of_code: bool) -> None:
        """Note that this site cannot make the first parameters; ``is_of_code``: the job's code is at fault."""
        self._unable_until = now + UNABLE_S
        self._unable_because = (CODE_FAILED if is_of_code else UNABLE) + fault

    @property
    def may(self) -> bool:
        """Whether this site may aggregate the job."""
        context, job = self._context, self._job
        return (
            context.can_aggregate()
            and context.may_hold(job, self._me)
            and context.may_run(job)
            and all(map(context.is_held, context.needed(job)))
        )

    def nominated(self, now: float) -> Reply:
        """Answer a site that asks this site to aggregate. If this site can, it claims without waiting for others."""
        if not self.may or now < self._unable_until:
            return Declined(self.why_not(now))
        self._nominated_until, self._is_hurried = now + NOMINATED_S, True
        return Done()

    def is_nominated(self, now: float) -> bool:
        """Whether some site has lately asked this one to aggregate."""
        return now < self._nominated_until

    def why_not(self, now: float) -> str:
        """Why this site does not take over, for the site that has asked."""
        if now < self._unable_until:
            return self._unable_because[:400]
        context, job = self._context, self._job
        if not (context.can_aggregate() and context.may_hold(job, self._me)):
            return context.why_not_aggregate()[:400] or CANNOT_AGGREGATE
        if context.refusal(job) == NO_PRIVACY_FEATURE:
            return NO_PRIVACY_FEATURE
        # The asking site remembers the answer, so files are the reason only if nothing else is.
        if context.awaits_code(job):
            return STILL_READING if context.is_held(Digest(job.code)) else STILL_FETCHING
        if context.may_run(job) and not all(map(context.is_held, context.needed(job))):
            return STILL_FETCHING
        return NOT_APPROVED if context.awaits_approval(job) else NOT_ALLOWED

    def consider(
        self, value: JobValue | None, now: float, *, has_resigned: bool = False, is_asked_by_it: bool = False
    ) -> bool:
        """Schedule a claim, unless one is scheduled; the lower this site ranks among living sites, the later.

        A committee member that may not aggregate schedules nominations instead.

        Args:
            value: what the register holds, as far as is known.
            now: monotonic time, seconds.
            has_resigned: the aggregator, or a site that cannot reach it, wants another to take over.
            is_asked_by_it: the aggregator cannot make the first parameters, and asks each site to do it. A site that
                cannot do it either is not asked again, so no pause is needed.

        Returns:
            Whether this site may aggregate, and so will claim sooner or later.
        """
        may = self.may
        has_begun = value is not None and value.parameters is not None
        if self.is_paused or (has_resigned and not has_begun and now < self._unable_until):
            return False
        # What is under way may concern an earlier epoch, and an aggregator that is told "yes" does not ask again.
        is_planned = (self._at != NEVER and not self._is_hurried) or self.is_under_way
        if (is_planned and not is_asked_by_it) or self._asking is not None:
            return may
        if not may and not (self._register.is_held_here and self.nominations.is_due(now)):
            return False
        pause_s = 0.0
        if has_resigned and not is_asked_by_it:
            pause_s = IDLE_EPOCH_PAUSE.pause_s(self._idle_epochs)
        if self.is_nominated(now):  # the site that has asked does not wait for long
            pause_s = min(pause_s, TAKE_OVER_S / 2)
        if self._is_cut_off(value):
            pause_s += CUT_OFF_PAUSE_S
        self._is_asked = has_resigned or (self._is_asked and self._at != NEVER)
        self._rivals, self._is_hurried = 0, False
        turns = self._turns(value, now, are_all_asked=is_asked_by_it)
        if self.failures:
            turns += self._rng.uniform(0.0, min(2 ** min(self.failures, 10), BACKOFF_MAX_TURNS))
        self._at = min(self._at, now + pause_s + turns * turn_s(self._register.round_trip_s))
        return may

    def _turns(self, value: JobValue | None, now: float, *, are_all_asked: bool) -> float:
        """Turns that this site leaves to others; ``are_all_asked``: no site has to be nominated first."""
        if self.is_nominated(now):
            return 0
        members = self._register.members
        if self._me in members:
            alive = self._context.alive()
            living = {site: alive[site] for site in members if site in alive}
            if len(living) < quorum_of(len(members)):
                # This site has just started and sees few others; by such views every member would be first.
                living = dict.fromkeys(members, 1.0)
            order = self._order(value, living)
            return order.index(self._me) + (0 if self.may else len(order))
        others = [site for site in self._order(value) if site not in members]
        nominating = 0 if are_all_asked else len(members) + NOMINATION_TURNS
        return len(members) + nominating + turns_before(others.index(self._me))

    def voted(self, now: float) -> None:
        """Postpone the scheduled claim: this site has voted for a change that some other site proposes."""
        if self._at != NEVER and self._rivals < RIVALS_MAX:
            self._rivals += 1
            turns = RIVAL_TURNS + self._rng.random()
            self._at = max(self._at, now + turns * turn_s(self._register.round_trip_s))

    def moved(self, before: JobValue | None, value: JobValue) -> None:
        """Cancel the scheduled claim: the register has moved, so some site aggregates."""
        self.stop()
        self.failures = self.collisions = 0
        if before is not None and before.epoch != value.epoch:
            self._nominated_until = 0.0
        has_progressed = before is None or before.achieved != value.achieved
        self._idle_epochs = 0 if has_progressed else self._idle_epochs + 1

    def stop(self) -> None:
        """Cancel the scheduled claim: the job is over or paused, or this site no longer follows it."""
        self._at, self._asking, self._defers_since = NEVER, None, NEVER
        self._requests.withdraw()
        self.nominations.stop()

    def woke(self, value: JobValue | None, now: float) -> None:
        """When the claim is due, make it or ask another site to take over."""
        if now < self.wake_at():
            return
        self._at = NEVER
        if not self.may:
            if self._register.is_held_here and self.nominations.is_due(now):
                members = self._register.members
                order = [site for site in self._order(value) if site not in members]
                self.nominations.ask(order, self._register.timeout_s, now)
        elif self._context.is_metered(self._me) and self._nominate_cheaper(value, now):
            self._at = now + SEARCH_PAUSE_S
        elif self._register.is_held_here or self.is_nominated(now):
            self._take_over(value, now)
        else:
            self._read_first(value, now)

    def _nominate_cheaper(self, value: JobValue | None, now: float) -> bool:
        """At a metered site, ask the unmetered ones first; return whether one of them may still claim."""
        declined = self.nominations.declined
        hoped = [
            site
            for site in cheaper_sites(self._env)
            if (value is None or site != value.aggregator)
            and declined.get(site) in (None, STILL_FETCHING, STILL_READING)
        ]
        self._defers_since = min(self._defers_since, now)
        if now - self._defers_since >= (METERED_WAIT_MAX_S if hoped else METERED_WAIT_MIN_S):
            return False
        if self.nominations.is_due(now):
            self.nominations.ask(hoped, self._register.timeout_s, now)
        return True

    def _read_first(self, value: JobValue | None, now: float) -> None:
        """Claim only if the committee is still silent; only its members see other sites' claims."""
        self.is_under_way = True

        def read(outcome: Outcome, at: float) -> None:
            self.is_under_way = False
            if not isinstance(outcome, Committed):
                self._settled(outcome, at)
            elif outcome.value != value:
                self._settled(Committed(outcome.value, is_ours=False), at)
            elif not self.is_paused:
                self._take_over(value, at)

        self._register.read(now, read)

    def _take_over(self, value: JobValue | None, now: float) -> None:
        is_other = value is not None and value.aggregator != self._me and not self._is_asked
        if value is not None and is_other and value.aggregator in self._context.alive():
            self._ask_others(value, now)
        else:
            self._claim(value, now)

    def _ask_others(self, value: JobValue, now: float) -> None:
        """Claim only if no other site takes over from the living aggregator."""
        self._asking = value.progress

        def answered(is_taken: bool, at: float) -> None:  # noqa: FBT001 - the answer itself
            if self._asking != value.progress:
                return  # the register has moved meanwhile
            self._asking = None
            if is_taken:
                link_s = max(map(self._context.link_s, self._register.voters().everyone), default=0.0)
                self._at = at + link_limit_s(TAKE_OVER_S, link_s)
            else:
                self._claim(value, at)

        self._requests.ask(value, self._order(value), now, answered)

    def _claim(self, value: JobValue | None, now: float) -> None:
        self.is_under_way = True
        expected = value.epoch if value is not None else 0
        if self._undecided is None or self._undecided[0] != expected:
            self._undecided = expected, self._outbox.operation()
        operation = self._undecided[1]

        def settled(outcome: Outcome, at: float) -> None:
            self.is_under_way = False
            if isinstance(outcome, Committed):
                self._undecided = None
                self.failures = self.collisions = 0
            else:
                self.failures += 1
                self.collisions = self.collisions + 1 if outcome.reason == PRE_EMPTED else 0
            self._settled(outcome, at)

        change = claim(self._job, self._me, expected, operation)
        self._register.change(change, now, settled, yields=True)

    def has_won(self, value: JobValue) -> bool:
        """Whether ``value`` holds a claim that this process gave up and another site completed; true only once."""
        if self.is_under_way or self._undecided is None:
            return False
        expected, operation = self._undecided
        if value.epoch != expected + 1 or operation not in value.operations:
            return False
        self._undecided = None
        return True

    def wake_at(self) -> float:
        """When the claim is due."""
        return NEVER if self.is_under_way else self._at

    def _is_cut_off(self, value: JobValue | None) -> bool:
        """Whether some living site besides the aggregator cannot be called from here."""
        gone = None if value is None else value.aggregator
        return any(
            not self._context.is_callable(site) for site in self._context.alive() if site not in (gone, self._me)
        )

    def _order(self, value: JobValue | None, living: Mapping[SiteId, float] | None = None) -> list[SiteId]:
        """The ``living`` sites (None: all) in the order in which they should claim next."""
        gone = value.aggregator if value is not None and value.aggregator != self._me else None
        living = self._context.alive() if living is None else living
        alive = {s: weight for s, weight in living.items() if s != gone}
        alive.setdefault(self._me, 1.0)
        epoch = value.epoch + 1 if value is not None else 1
        order = claim_order(self._job.id, epoch, [Candidate(s, w) for s, w in alive.items()])
        committee = set(self._register.members)
        return sorted(order, key=lambda site: site not in committee)


class TakeoverRequests:
    """Asks other sites to take over from an aggregator that this one cannot reach."""

    def __init__(self, env: JobEnv, timeout_s: Callable[[], float]) -> None:
        """``timeout_s`` returns how long to wait for a site's answer."""
        self._job, self._me, self._outbox, self._context = env
        self._timeout_s = timeout_s
        self._epoch = -1
        self._asked: set[SiteId] = set()
        self._asking = 0
        """Number of requests so far; replies to earlier ones are ignored."""

    def withdraw(self) -> None:
        """Ask no other site: the job is over, or some site aggregates."""
        self._asking += 1

    def ask(self, value: JobValue, order: Iterable[SiteId], now: float, then: Callable[[bool, float], None]) -> None:
        """Ask one site after the other, in this ``order``, until one agrees to take over from the aggregator.

        Args:
            value: the register's value, which names the aggregator that cannot be reached.
            order: sites in the order in which they should aggregate next.
            now: monotonic time, seconds.
            then: called with True if a site takes over; if not, this site should claim.
        """
        if self._epoch != value.epoch:
            self._epoch, self._asked = value.epoch, set()
        self._asking += 1
        asking = self._asking
        site = next((site_id for site_id in order if self._may_ask(site_id, value)), None)
        if site is None or len(self._asked) >= ASKED_MAX:
            then(False, now)
            return
        self._asked.add(site)

        def answered(reply: Reply | None, at: float) -> None:
            if asking != self._asking:
                return
            if isinstance(reply, Done):
                then(True, at)
            elif isinstance(reply, Declined) and reply.reason == NOT_REACHED:
                then(False, at)
            else:
                self.ask(value, order, at, then)

        self._outbox.ask(site, TakeOver(self._job.id, value.epoch), self._timeout_s(), answered)

    def _may_ask(self, site: SiteId, value: JobValue) -> bool:
        return (
            site not in (self._me, value.aggregator)
            and site not in self._asked
            and self._context.is_callable(site)
            and self._context.may_hold(self._job, site)
        )


class SuccessorSearch:
    """Asks all sites at once to take over from this aggregator, which cannot make the first parameters.

    The job's code may fail at one site only, for example because a column is missing there, and a site's data may be
    unreadable. So the job ends when no site takes over. If a site gave no answer or still lacks the job's files, the
    aggregator tries again first; also if only data are at fault, and another site's operator may still approve the
    code.
    """

    def __init__(self, env: JobEnv, failed: Callable[[str, float], None]) -> None:
        """``failed(why, now)`` is called if no site can begin the job."""
        self._job, self._me, self._outbox, self._context = env
        self._failed = failed
        self._epoch = self._tries = 0
        self._own_reason = ""
        self._search = 0
        """Number of searches so far; replies to earlier ones are ignored."""
        self._again_at = NEVER

    def begin(self, epoch: int, fault: str, now: float, *, is_of_code: bool) -> None:
        """Ask all sites. ``fault``: what is wrong at this site; ``is_of_code``: the job's code is the cause."""
        self._own_reason = (CODE_FAILED if is_of_code else UNABLE) + fault
        self._epoch, self._tries = epoch, 0
        self._ask(now)

    def stop(self) -> None:
        """Stop asking: some site aggregates, or the job is over."""
        self._search += 1
        self._again_at = NEVER

    def woke(self, now: float) -> None:
        """Ask again when due."""
        if now >= self._again_at:
            self._ask(now)

    def wake_at(self) -> float:
        """When to ask again."""
        return self._again_at

    def _ask(self, now: float) -> None:
        self.stop()
        search, context = self._search, self._context
        sites = [
            site
            for site in context.alive()
            if site != self._me and context.is_callable(site) and context.may_hold(self._job, site)
        ]
        replies: list[Reply | None] = []

        def answered(reply: Reply | None, at: float) -> None:
            replies.append(reply)
            if search == self._search and len(replies) == len(sites):
                self._all_answered(replies, at)

        if not sites:
            self._all_answered((), now)
        for site in sites:
            self._outbox.ask(site, TakeOver(self._job.id, self._epoch), ASK_TIMEOUT_S, answered)

    def _all_answered(self, replies: Sequence[Reply | None], now: float) -> None:
        if any(isinstance(reply, Done) for reply in replies):
            return  # that site claims the next epoch
        reasons = [reply.reason for reply in replies if isinstance(reply, Declined)]
        self._tries += 1
        if self._tries < SEARCHES_MAX:
            self._again_at = now + SEARCH_PAUSE_S
            return
        if None in replies or {STILL_FETCHING, STILL_READING, NOT_KNOWN}.intersection(reasons):
            return
        if faults := _starting_with(CODE_FAILED, (self._own_reason, *reasons)):
            self._failed(f"the job's code fails at every site that could begin the job: {faults}", now)
        elif NOT_APPROVED not in reasons and (faults := _starting_with(UNABLE, (self._own_reason, *reasons))):
            self._failed(f"no site can begin the job: {faults}", now)


def _starting_with(kind: str, reasons: Sequence[str]) -> str:
    """Join the distinct reasons that start with ``kind``, without that prefix."""
    found = dict.fromkeys(reason.removeprefix(kind) for reason in reasons if reason.startswith(kind))
    found.pop(NEEDS_DATA, None)  # a site with data may come back
    found.pop(NO_PYTORCH, None)  # the job waits, as it does where PyTorch is not installed at all
    return "; ".join(list(found)[:FAULTS_SHOWN_MAX])
