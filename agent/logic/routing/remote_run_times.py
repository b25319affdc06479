"""Predicts how long other sites run a request of a given size, and chooses sites to measure again.

Gossip has one run time for each site and model, and may be minutes old. A site's answers carry its times for all sizes
(``serving.run_times``). A site that looks slow gets no requests, so two things keep its times from going stale:

- A *trial copy* of a short request goes to it now and then. The caller does not wait for the copy.
- Without any answer for a while, it counts as being as fast as it ever was, and may win a request. The wait doubles
  each time that it is still slow.

A request that loses to its hedge is cancelled, so its run time is never reported. After two of those in a row the site
counts as *stalled*, until it answers at its reported speed again.

Pure: time (monotonic seconds) is passed in.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from math import inf
from typing import Final

from agent.foundation.backoff import Backoff
from agent.foundation.ids import SiteId
from agent.logic.routing.retry_budget import Budget
from agent.logic.routing.site_eligibility import Eligibility
from agent.logic.routing.site_selection import AWAY_SHARE, expected, is_clear_gain, near_ms
from agent.logic.serving.admission import SERVICE_US_UNKNOWN
from agent.logic.serving.run_times import FORGET_S, OUTLIER_FACTOR, SIZE_CLASSES, SMOOTHING, interpolate

SITES_MAX: Final = 32
"""Sites whose times are kept for one model, and further sites that are considered for a trial copy."""
GOSSIP_DELAY_S: Final = 3.0
"""Gossip that comes so soon after an answer may be older than the answer."""
FORGET_S_MAX: Final = 900.0
FORGET_RUNS: Final = 20
"""A slow site is tried again only after so many times the delay that this risks."""
TRIAL_PAUSE_S, SITE_TRIAL_PAUSE_S = 2.0, 10.0
"""Least time between two trial copies for a model, and between a site's answer or copy and its next copy."""
TRIAL_RUN_US_MAX: Final = 2_000_000
"""Longer requests are too expensive to run twice."""
STALL_S: Final = 1.0
"""Requests that are abandoned within this time may all have met one short pause or lost packet."""
_TIMES: Final = re.compile(rf"(?:[0-7]?\d=[1-9]\d{{0,11}},){{1,{SIZE_CLASSES}}}", re.ASCII)


@dataclass(slots=True)
class _Reported:
    """What one site has said in its answers."""

    text: str = ""
    times_us: dict[int, float] = field(default_factory=dict)
    quickest_us: float = inf
    best_us: float = inf
    """The least that ``quickest_us`` has been."""
    runners: int = 1
    answered_at: float = inf
    gossiped_us: int = 0
    """The run time in the view at about the time of the answer."""
    patience_s: float = FORGET_S
    forget_at: float = inf
    abandoned_at: float = -inf
    """When the first late request was abandoned since the last timely answer."""
    stalled_us: float = 0.0
    """Replaces ``quickest_us`` until ``stalled_until``."""
    stalled_until: float = -inf
    long_ends: list[float] = field(default_factory=list)
    """When this sender's long requests there are expected to end."""

    def own_wait_ms(self, in_flight: int, now_s: float) -> float:
        """Return how long a new request waits behind this sender's others."""
        ends = sorted(end for end in self.long_ends if end > now_s)
        short = max(in_flight - len(ends), 0)
        free = self.runners - len(ends)
        if free > 0:
            return max(short - free + 1, 0) * self.quickest_us / free / 1000
        return (ends[-self.runners] - now_s) * 1000 + short * self.quickest_us / 1000


class RemoteRunTimes:
    """What one sender knows of one model's run times."""

    def __init__(self) -> None:
        self.sites: dict[SiteId, _Reported] = {}
        self.quickest_site: SiteId | None = None
        """By the answers; gossip may rank it far too low."""
        self._widest = _Reported()
        """The site that has run the widest range of sizes. Its times show how those of others grow with size."""
        self._usual_size: float | None = None
        self._trial_at = -inf
        self._tried_at: dict[SiteId, float] = {}
        self._recoveries, self._doubts = Budget(0.1, 20.0, 20.0), Budget(0.01, 3.0, 3.0)
        """Trial copies for sites that have been the better choice before, and for those that never were."""

    def reported(self, site: SiteId, text: str, runners: int, gossiped_us: int, now_s: float) -> None:
        """Take a site's ``RunTimes.report``; one that is not valid is ignored."""
        known = self.sites.get(site) or _Reported()
        if not text or text != known.text:
            if not _TIMES.fullmatch(text + ","):
                return
            pairs = [part.split("=") for part in text.split(",")]
            known.text, known.times_us = text, {int(size): float(time_us) for size, time_us in pairs}
            known.quickest_us = min(known.times_us.values())
            known.best_us = min(known.best_us, known.quickest_us)
            self.sites[site] = known
            if len(self.sites) > SITES_MAX:
                del self.sites[min(self.sites, key=lambda other: self.sites[other].answered_at)]
            self._widest = max(self.sites.values(), key=lambda other: max(other.times_us) - min(other.times_us))
            self.quickest_site = min(self.sites, key=lambda other: self.sites[other].quickest_us)
        delay_us = known.quickest_us - min(known.best_us, gossiped_us or inf)
        if delay_us < known.quickest_us * AWAY_SHARE:
            known.patience_s = FORGET_S
        elif now_s >= known.forget_at:
            known.patience_s = Backoff(FORGET_S, FORGET_S_MAX).next_s(known.patience_s)
        known.runners = runners
        known.gossiped_us = gossiped_us
        known.answered_at = now_s
        known.forget_at = now_s + max(known.patience_s, FORGET_RUNS * delay_us / 1e6)

    def sized(self, size: int, site: Eligibility, in_flight: int, now_s: float) -> Eligibility:
        """Return the site with its times for a request of this size class. Needs a report of any site."""
        widest = self._widest
        gossiped_us = site.service_us or SERVICE_US_UNKNOWN
        if (known := self.sites.get(site.site)) is None:
            run_us = gossiped_us * interpolate(widest.times_us, size) / widest.quickest_us
            return site.with_times(run_us, gossiped_us, in_flight * gossiped_us / 1000)
        times_us = known.times_us
        quickest_us = known.quickest_us
        if size in times_us:
            run_us = times_us[size]
        else:
            nearest = min(max(size, min(times_us)), max(times_us))
            growth = interpolate(widest.times_us, size) / interpolate(widest.times_us, nearest)
            run_us = interpolate(times_us, nearest) * growth
        if now_s >= known.forget_at:
            quickest_us = min(known.best_us, site.service_us or inf)
            run_us *= quickest_us / known.quickest_us
        if now_s < known.stalled_until and known.stalled_us > quickest_us:
            run_us = run_us * known.stalled_us / quickest_us
            quickest_us = known.stalled_us
        if now_s < known.answered_at + GOSSIP_DELAY_S or site.service_us < known.gossiped_us:
            known.gossiped_us = site.service_us
        elif site.service_us > known.gossiped_us:  # it has become slower since, or requests wait there
            run_us += max(site.service_us - quickest_us, 0)
        return site.with_times(run_us, quickest_us, known.own_wait_ms(in_flight, now_s) if in_flight else 0.0)

    def abandoned(self, site: Eligibility, waited_ms: float, now_s: float) -> None:
        """Note that the sender has stopped waiting for a site that came from ``sized``."""
        known = self.sites.get(site.site)
        waited_ms = waited_ms - site.own_wait_ms
        if known is None or not site.quickest_us or waited_ms <= OUTLIER_FACTOR * expected(site, 0).idle_ms:
            return
        if now_s - known.abandoned_at >= FORGET_S:
            known.abandoned_at = now_s
        elif now_s - known.abandoned_at >= STALL_S:
            # The run would have taken longer than the wait, by an unknown amount.
            known.stalled_us = OUTLIER_FACTOR * waited_ms * 1000 * site.quickest_us / site.service_us
            known.stalled_until = now_s + FORGET_S

    def answered(self, site: Eligibility, run_ms: float) -> None:
        """Note the run time of an answer, which may end a stall."""
        if site.quickest_us and (known := self.sites.get(site.site)) is not None:
            known.stalled_us = run_ms * 1000 * site.quickest_us / site.service_us
            if known.stalled_us <= OUTLIER_FACTOR * known.quickest_us:
                known.abandoned_at = known.stalled_until = -inf

    def forget_stall(self, site: SiteId) -> None:
        """Note that a site that was set aside answers again."""
        if (known := self.sites.get(site)) is not None:
            known.abandoned_at = known.stalled_until = -inf

    def sent(self, site: Eligibility, now_s: float) -> float | None:
        """Note a request. If it is long, return its expected end, which the caller must pass to ``ended``."""
        if not 0 < OUTLIER_FACTOR * site.quickest_us < site.service_us or site.site not in self.sites:
            return None
        end = now_s + site.own_wait_ms / 1000 + site.service_us / 1e6
        self.sites[site.site].long_ends.append(end)
        return end

    def ended(self, site: SiteId, end: float) -> None:
        """Note that a long request is over."""
        if (known := self.sites.get(site)) is not None and end in known.long_ends:
            known.long_ends.remove(end)

    def is_trial_due(self, size: int, chosen: Eligibility, now_s: float) -> bool:
        """Count a request, and return whether to look for a site that gets a copy of it."""
        self._recoveries.deposit()
        self._doubts.deposit()
        usual = size if self._usual_size is None else self._usual_size
        self._usual_size = usual + SMOOTHING * (size - usual)
        if now_s < self._trial_at or size > usual + 1 or chosen.service_us > TRIAL_RUN_US_MAX:
            return False
        self._trial_at = now_s + TRIAL_PAUSE_S
        return True

    def choose_trial(self, chosen: Eligibility, others: Iterable[Eligibility], now_s: float) -> Eligibility | None:
        """Return a site that may be better than ``chosen`` although it looks worse; all come from ``sized``."""
        chosen_ms = expected(chosen, 0).idle_ms
        recovered = []
        doubted = []
        for site in others:
            assert site.remote is not None
            known = self.sites.get(site.site)
            rtt_ms = site.remote.rtt_ms
            last_at = max(self._tried_at.get(site.site, -inf), -inf if known is None else known.answered_at)
            if now_s - last_at < SITE_TRIAL_PAUSE_S:
                continue
            rank = last_at, -site.service_us, site.site  # the most extreme time is the most likely to be wrong
            at_best_us = inf if known is None else site.service_us * known.best_us / site.quickest_us
            if near_ms(rtt_ms + at_best_us / 1000) < chosen_ms:
                recovered.append((rank, site))
            elif is_clear_gain(chosen_ms, rtt_ms) and site.service_us > chosen.service_us * OUTLIER_FACTOR:
                doubted.append((rank, site))
        for sites, budget in ((recovered, self._recoveries), (doubted, self._doubts)):
            if sites and budget.withdraw():
                _, site = min(sites)
                self._tried_at[site.site] = now_s
                if len(self._tried_at) > 2 * SITES_MAX:
                    del self._tried_at[next(iter(self._tried_at))]
                return site
        return None
