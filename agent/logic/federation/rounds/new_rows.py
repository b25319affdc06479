"""When a standing job begins its next cycle: the aggregator asks the sites for their new rows, ever more rarely.

Nothing is stored. The register says since when the job rests, so a successor goes on at the same pace.
"""

from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial

from agent.foundation.backoff import Backoff
from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.events import CountRows, RowsCounted
from agent.logic.federation.state.job_register_transitions import Contributions, JobValue
from agent.wire.mesh_calls import Declined, Notice, NoticeReply, Reply

HOUR_S = 3600.0
PAUSE_SHARE = 0.1
"""The pause between two polls as a share of the rest so far, which it prolongs by no more than that."""
PAUSE_MIN_S, PAUSE_MAX_S = 2.0, 900.0
ASK_TIMEOUT_S = 20.0
"""A site that counts for longer answers the next poll."""
QUICK_POLLS_MAX = 3
"""Polls of one rest that are repeated soon because a site has declined: it may not know a new aggregator yet."""
RETRY = Backoff(first_s=30.0, max_s=30.0 * 2**9)
"""The rest after the second failed cycle in a row. It doubles with each further one, to some four hours."""
ASKED_MAX = 64
"""Calls at once, so that a large fleet's answers come in over time."""

Then = Callable[[Reply | None, float], None]


class RowCounter:
    """Has this site's new rows counted when the aggregator asks."""

    def __init__(self, env: JobEnv) -> None:
        self._job, _, self._outbox, self._context = env
        self._then: Then | None = None
        self._cycle = 0

    def asked(self, cycle: int, then: Then, now: float) -> None:
        """Answer through ``then`` with the rows that would be new in ``cycle``."""
        if reason := self._context.refusal(self._job):
            then(NoticeReply(participates=False, reason=reason[:400]), now)
            return
        earlier, self._then, self._cycle = self._then, then, cycle
        if earlier is None:
            self._outbox.emit(CountRows(self._job, cycle))
        else:
            earlier(Declined("a later call waits for the count"), now)

    def report_count(self, event: RowsCounted, now: float) -> None:
        """Answer the call that waits."""
        then, self._then = self._then, None
        if then is not None:
            rows = event.rows if event.cycle == self._cycle else 0
            then(NoticeReply(not event.reason, event.reason[:400], new_rows=rows, is_spent=event.is_spent), now)


class RowPoll:
    """The aggregator's wait for the next cycle."""

    def __init__(
        self,
        env: JobEnv,
        own: RowCounter,
        known: Callable[[int], Contributions | None],
        done: Callable[[str, float], None],
        cohort_min: int = 0,
    ) -> None:
        """``known``: what a round has counted. ``done`` gets why the job ends, or nothing if its next cycle begins.

        ``cohort_min``: see ``SiteSums``.
        """
        self._cohort_min = cohort_min
        self._job, self._me, self._outbox, self._context = env
        self._own, self._known, self._done = own, known, done
        self._notice: Notice | None = None
        self._since, self._at = 0.0, NEVER
        self._unasked: list[SiteId] = []
        self._open: set[SiteId] = set()
        self._replies: dict[SiteId, NoticeReply] = {}
        self._quick_polls, self._was_declined = 0, False
        self._rows_wanted = 0
        self.waiting_for = ""

    def begin(self, value: JobValue, now: float) -> None:
        """Poll once ``hours_min`` have passed."""
        self.stop()
        assert self._job.repeat is not None, "only continuous training jobs rest"
        cycle = value.cycle
        self._notice = Notice(self._job.id, 0, value.round, self._me, count_for=cycle.number + 1)
        self._since = self._at = now
        self._quick_polls = QUICK_POLLS_MAX
        self.waiting_for = "the sites to count their rows"
        self._rows_wanted = self._job.repeat.labels_new
        if cycle.failed_in_row and not self._job.privacy.epsilon:
            # The rows for this cycle are there. A site that has found a bad one takes no part until it is corrected.
            self._rows_wanted = min(self._rows_wanted, int(cycle.failed_in_row > 1))
        if cycle.number:
            retry_s = RETRY.pause_s(cycle.failed_in_row - 2) if cycle.failed_in_row > 1 else 0.0
            least_s, why = max((self._job.repeat.hours_min * HOUR_S, "hours_min"), (retry_s, "after failed cycles"))
            self._since = now - max(0.0, self._context.unix_s(now) - cycle.ended_ms / 1000)
            self._at = max(now + PAUSE_MIN_S, self._since + least_s)
            if self._at > now + PAUSE_MIN_S:
                until = datetime.fromtimestamp(self._context.unix_s(self._at), UTC)
                self.waiting_for = f"{until:%Y-%m-%d %H:%M} UTC ({why})"

    def stop(self) -> None:
        """Ask no more."""
        self._notice, self._at = None, NEVER

    def wake_at(self) -> float:
        """When the next poll is due."""
        return self._at

    def woke(self, now: float) -> None:
        """Poll if that is due."""
        if now >= self._at:
            others = [site for site in self._context.alive() if site != self._me]
            self._unasked = [*(other for other in others if self._context.may_hold(self._job, other)), self._me]
            self._at, self._open, self._replies = NEVER, set(), {}
            self._was_declined = False
            self._ask(now)

    def _ask(self, now: float) -> None:
        while self._notice is not None and self._unasked and len(self._open) < ASKED_MAX:
            self._open.add(site := self._unasked.pop())
            then = partial(self._answered, self._notice, site)
            if site == self._me:
                self._own.asked(self._notice.count_for, then, now)
            else:
                self._outbox.ask(site, self._notice, ASK_TIMEOUT_S, then)

    def _answered(self, notice: Notice, site: SiteId, reply: Reply | None, now: float) -> None:
        if notice is not self._notice:
            return
        self._open.remove(site)
        self._was_declined |= isinstance(reply, Declined)
        if isinstance(reply, NoticeReply):
            self._replies[site] = reply
        if self._open or self._unasked:
            self._ask(now)
        else:
            self._decide(notice, now)

    def _decide(self, notice: Notice, now: float) -> None:
        job = self._job
        replies = self._replies.values()
        able = [reply for reply in replies if reply.participates]
        spent = [reply for reply in replies if reply.is_spent]
        least = self._cohort_min or job.sites_min
        rows = sum(reply.new_rows for reply in able)
        last = self._known(notice.round)
        if len(able) >= least and rows >= self._rows_wanted:
            self._done("", now)
            return
        if last and spent and len(able) + len(self._sites_that_may_return(last)) < least:
            where = f"{len(spent)} of {len(spent) + len(able)} sites"
            self._done(f"the privacy budget covers no further cycle at {where}: {spent[0].reason}", now)
            return
        if len(able) < least:
            self.waiting_for = f"{least} sites with rows (sites_min), {len(able)} so far{self._commonest_refusals()}"
        else:
            self.waiting_for = f"{self._rows_wanted} new rows, {rows} so far"
        self._plan_next_poll(now)

    def _sites_that_may_return(self, last: Contributions) -> set[SiteId]:
        """A site of the last round that is away, draining or too hot may train again."""
        took_part = last.entries or last.left_out
        remaining = {entry.site for entry in took_part if not self._context.is_gone(entry.site)}
        decided = {site for site, reply in self._replies.items() if reply.is_spent or reply.participates}
        return remaining - decided

    def _commonest_refusals(self) -> str:
        reasons = Counter(reply.reason for reply in self._replies.values() if not reply.participates)
        return "".join(f"; at {count}: {why}" for why, count in reasons.most_common(2))

    def _plan_next_poll(self, now: float) -> None:
        if self._was_declined and self._quick_polls:
            self._quick_polls -= 1
            self._at = now + PAUSE_MIN_S
        else:
            self._at = now + min(max(PAUSE_MIN_S, PAUSE_SHARE * (now - self._since)), PAUSE_MAX_S)
