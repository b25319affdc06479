"""Which updates every committed round counted, as this site knows it.

The register names the last round's contributions by digest, and each of them names the one before:
a site that was away follows the chain back and ends with the same history as everybody else. A site that does
not take part in every round fetches only the rounds that it needs, until an operator asks there.
"""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from agent.foundation.backoff import Backoff
from agent.foundation.database_write_requests import Put, Scalar
from agent.foundation.errors import Malformed
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest, SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.events import FetchBlob, ForgetBlob, Label, Metrics, Persist, ReadBlob
from agent.logic.federation.state.job_register_transitions import ENDED, Contributions, JobValue, blob_digest
from agent.logic.federation.state.metric_averaging import RoundMetrics, metrics_of_round
from agent.wire.catalog_documents import Job
from agent.wire.messagepack_codec import unpack

OUTLIER = "*outlier"
"""The name that flags an outlier. It begins with ``*``, because older jobs may have a metric named ``outlier``."""
ROW_KEYS = ("site", "update", "samples", "round", "region", "until", "left_out", OUTLIER)
"""Keys that a stored row uses itself; a site's metrics with these names are left out."""
POOLED = "all sites: "
"""Prefix under which the first row also has the round's built-in metrics; older versions can read such rows."""
RETRY = Backoff(first_s=2.0, max_s=8.0)
RETRY_WHEN_OVER = Backoff(RETRY.first_s, max_s=60.0)
"""Pauses grow longer once the job is over; only operators wait for the result then."""
TRIES_CANCELLED_MAX = 5
"""Tries for a cancelled job: no site promises to keep its rounds, so the last one may be lost."""
TRIES_REGION_MAX = 10
"""Tries for a region's job, about five minutes. Other sites may have replaced the whole job, and with it the region's
rounds, by a tombstone."""
ROUNDS_READ = 2
"""Number of last rounds that are read of a job that is over; earlier ones were cleaned up when it ended."""
ROUNDS_BACK = 8
"""Rounds kept in full in addition to those that late updates need, because a recovery may return to an earlier
round."""


@dataclass(frozen=True, slots=True)
class CommittedRound:
    """One committed round: who was counted, and how good its base parameters were."""

    contributions: Digest
    content: Contributions
    round_metrics: RoundMetrics = field(init=False, compare=False, repr=False)
    """Totals and metrics of the updates that it counted."""

    def __post_init__(self) -> None:
        """Combine the metrics once: a region's machine looks at them with every event."""
        object.__setattr__(self, "round_metrics", metrics_of_round(self.content))

    @property
    def round(self) -> int:
        """Number of the round."""
        return self.content.round

    @property
    def previous(self) -> Digest | None:
        """Digest of the contributions of the round before; None for the first round."""
        return self.content.previous


class RoundSummary(Struct):
    """One committed round without its list of updates, which is on disk."""

    round: int
    contributions: Digest
    previous: Digest | None
    round_metrics: RoundMetrics | None = None
    """None if it was not read because its job is over."""


def stored_metrics(row: Mapping[str, Any]) -> dict[str, float]:
    """The metrics in a row of ``counted``, as ``RoundHistory.record`` stores it."""
    return {name: metric for name, metric in row.items() if name not in ROW_KEYS}


def split_pooled(rows: list[dict[str, Any]]) -> tuple[list[dict[str, Any]], Metrics]:
    """Separate a round's built-in metrics from its stored rows."""
    first = rows[0].items() if rows else ()
    pooled = tuple((key.removeprefix(POOLED), figure) for key, figure in first if key.startswith(POOLED))
    return [{key: figure for key, figure in row.items() if not key.startswith(POOLED)} for row in rows], pooled


def read_back(
    named: Mapping[int, Digest], value: JobValue | None, read: Callable[[Digest], Contributions | None]
) -> tuple[CommittedRound | RoundSummary, ...]:
    """Read a job's rounds at start.

    Only the last rounds are read if the job is over: a site may keep hundreds of jobs of hundreds of sites. The rows
    tell how the others are linked, unless rounds were made anew after a recovery.

    Args:
        named: digest of the contributions of each round that is here.
        value: the register's value that was read last.
        read: returns the contributions of a digest; None if they are damaged.
    """
    found: list[CommittedRound | RoundSummary] = []
    is_over = value is not None and value.state in ENDED and not value.recoveries
    last = value.round if value is not None else 0
    for number, digest in sorted(named.items()):
        is_linked = number == 1 or number - 1 in named
        if is_over and is_linked and number <= last - ROUNDS_READ:
            found.append(RoundSummary(number, digest, named.get(number - 1)))
        elif (content := read(digest)) is not None:
            found.append(CommittedRound(digest, content))
    return tuple(found)


def tries_max(job: Job, *, is_region: bool) -> int | None:
    """How often in a row an ended job tries to fetch a round; None: until it succeeds."""
    if job.is_cancelled:
        return TRIES_CANCELLED_MAX
    return TRIES_REGION_MAX if is_region else None


class RoundHistory:
    """Follows the chain of contributions back to the first round."""

    def __init__(
        self, env: JobEnv, sources: Callable[[], tuple[SiteId, ...]], settled: Callable[[Contributions], None]
    ) -> None:
        """``settled`` is called once for each round whose contributions have become known."""
        self._job, _, self._outbox, self._context = env
        self._sources, self._settled = sources, settled
        self._rounds: dict[int, CommittedRound | RoundSummary] = {}
        self.opening: Contributions | None = None
        """The first round of the job or its present cycle, which has evaluated the model that it started from."""
        self._opening_round = 1
        self._summarised = 0
        """Rounds up to this one are kept as summaries."""
        self.names: set[Digest] = set()
        """Digests of the contributions of all rounds known here."""
        self._head: tuple[int, Digest] | None = None
        self._complete = self._recoveries = 0
        self._since = 1
        """The first round that is wanted."""
        self._unreadable: set[Digest] = set()
        self._seeking: Digest | None = None
        self._retry_at = NEVER
        self._tries = 0
        self._tries_max: int | None = None
        self._retry = RETRY
        self.has_given_up = False
        self._is_doubted = False
        """The rounds known here may differ from the register's."""

    @property
    def rounds(self) -> Mapping[int, CommittedRound | RoundSummary]:
        """Committed rounds known here, by number."""
        return self._rounds

    def content(self, round_: int) -> Contributions | None:
        """What a round counted; None if it is not known here, or may have changed in a recovery.

        Also None for rounds so old that no update for them can be counted any more.
        """
        counted = None if self._is_doubted else self._rounds.get(round_)
        return counted.content if isinstance(counted, CommittedRound) else None

    def last(self, value: JobValue) -> Contributions | None:
        """What the last round of ``value`` counted; None if it is not known here. Its digest leaves no doubt."""
        counted = self._rounds.get(value.round)
        if isinstance(counted, CommittedRound) and counted.contributions == value.contributions:
            return counted.content
        return None

    def sought(self) -> set[Digest]:
        """Digests of contributions that were not read yet, or are unreadable because a newer version wrote them."""
        links = (counted.previous for counted in self._rounds.values())
        head = self._head[1] if self._head is not None else None
        one_by_one = (*links, head, self._seeking)
        return {digest for digest in one_by_one if digest is not None} | self._unreadable

    def restore(self, counted: CommittedRound | RoundSummary) -> None:
        """Take a round from this site's database at start."""
        self._rounds[counted.round] = counted
        self.names.add(counted.contributions)

    def follow(self, value: JobValue, since: int = 1) -> None:
        """Fetch the contributions that ``value`` names, and those of every round before, back to round ``since``."""
        if value.recoveries > self._recoveries:
            self._recovered(value)
        if self._opening_round != value.cycle.after + 1 or self.opening is None:
            self._opening_round = value.cycle.after + 1
            known = self._rounds.get(self._opening_round)
            self.opening = known.content if isinstance(known, CommittedRound) else None
        # Rounds that a recovery may have replaced can be checked only along the whole chain.
        self._since = 1 if self._is_doubted and self._rounds else max(1, since)
        if value.contributions is not None and (self._head is None or value.round > self._head[0]):
            self._head = value.round, value.contributions
        self._seek_gap()

    def lacks(self, value: JobValue) -> bool:
        """Whether a wanted round up to that of ``value`` is not known here."""
        wanted = range(max(self._since, self._complete + 1), value.round + 1)
        return value.contributions is not None and any(n not in self._rounds for n in wanted)

    @property
    def is_catching_up(self) -> bool:
        """Whether a round is on its way; False between two tries."""
        return self._seeking is not None and self._retry_at == NEVER

    def is_expecting(self, tries_max: int) -> bool:
        """Whether a round is sought, and fewer than ``tries_max`` tries have failed."""
        return self._seeking is not None and self._tries < tries_max

    def resume(self, value: JobValue, since: int) -> None:
        """As ``follow``, for an operator who looks at a job that is over; other sites may have deleted its rounds."""
        if since < self._since or self.has_given_up:
            self.has_given_up, self._tries, self._tries_max = False, 0, TRIES_CANCELLED_MAX
            self.follow(value, min(since, self._since))

    def _recovered(self, value: JobValue) -> None:
        """Check all rounds again after a recovery: rounds that only the lost members knew are run again."""
        self._recoveries = value.recoveries
        for number in [number for number in self._rounds if number > value.round]:
            self.names.discard(self._rounds.pop(number).contributions)
        if self._job.leases_samples and isinstance(self._rounds.get(value.round), RoundSummary):
            del self._rounds[value.round]  # it is read again, because the next round goes on from its ledger
        self._head, self._complete, self._seeking = None, 0, None
        self._summarised = min(self._summarised, value.round)
        self._is_doubted, self._retry_at = True, NEVER

    def give_up(self) -> None:
        """Stop fetching: no site keeps the rounds that are missing."""
        self._head = self._seeking = None
        self._retry_at, self.has_given_up = NEVER, True

    def end(self, tries_max: int | None = None) -> None:
        """The job is over; give up missing rounds after ``tries_max`` tries in a row."""
        self._retry = RETRY_WHEN_OVER
        self._tries_max = tries_max
        if tries_max is not None and self._tries >= tries_max:
            self.give_up()

    def record(self, digest: Digest, content: Contributions, now: float) -> None:
        """Store what a round counted (also called by the aggregator that made it)."""
        known = self._rounds.get(content.round)
        if known is not None and known.contributions == digest:
            return
        if known is not None:
            self.names.discard(known.contributions)
        self._rounds[content.round] = CommittedRound(digest, content)
        self.names.add(digest)
        if content.round == self._opening_round:
            self.opening = content
        counted = [
            {
                **{name: metric for name, metric in e.metrics + e.built_in if name not in ROW_KEYS},
                "site": e.site.hex(),
                "update": e.update.hex(),
                "samples": e.samples,
                **({"round": e.round} if e.round else {}),
                **({"region": e.region, "until": e.until} if e.region else {}),
                **({OUTLIER: True} if e.is_outlier else {}),
            }
            for e in content.entries
        ]
        if counted:
            counted[0] |= {POOLED + name: metric for name, metric in content.pooled}
        counted += [  # the key ``left_out`` tells them apart
            {
                "site": omission.site.hex(),
                "left_out": omission.reason,
                **({"region": omission.region} if omission.region else {}),
            }
            for omission in content.left_out
        ]
        row: dict[str, Scalar] = {
            "job": self._job.id,
            "round": content.round,
            "epoch": content.epoch,
            "aggregator": content.aggregator,
            "parameters": content.parameters,
            "contributions": digest,
            "counted": json.dumps(counted),
            # An aggregator before 0.4.0 gives no time, and programs expect one.
            "committed_at": content.at_ms / 1000 or self._context.unix_s(now),
        }
        self._outbox.emit(Persist((Put("rounds", row),)), Label(digest, self._job.residency))
        self._settled(content)
        self._seek_gap()
        if not self._job.regions:  # a region that was cut off for long needs all rounds since
            self._summarised = min(self._summarised, content.round - 1)  # it may fill a gap
            settled = max(self._complete, self._since - 1)
            self._summarise_until(settled - self._job.staleness_max - ROUNDS_BACK)

    def summarise(self) -> None:
        """Keep only summaries of all rounds: the job is over, and its machine no longer needs the lists."""
        self.opening = None
        self._summarise_until(max(self._rounds, default=0))

    def _summarise_until(self, until: int) -> None:
        for number in range(self._summarised + 1, until + 1):
            known, before = self._rounds.get(number), self._rounds.get(number - 1)
            if not isinstance(known, CommittedRound):
                continue
            previous = known.previous
            if before is not None and before.contributions == previous:
                previous = before.contributions  # share one object for equal bytes
            self._rounds[number] = RoundSummary(number, known.contributions, previous, known.round_metrics)
        self._summarised = max(self._summarised, until)

    def blob_arrived(self, digest: Digest, _now: float) -> None:
        """Read the contributions once they are here."""
        if digest == self._seeking:
            self._outbox.emit(ReadBlob(digest))

    def blob_missing(self, digest: Digest, now: float) -> None:
        """Fetch the contributions again after a growing pause: some site that was counted still has them."""
        if digest != self._seeking:
            return
        self._tries += 1
        if self._tries_max is not None and self._tries >= self._tries_max:
            self.give_up()
            return
        self._retry_at = now + self._retry.pause_s(self._tries - 1)

    def blob_read(self, digest: Digest, data: bytes, now: float) -> None:
        """Take the contributions if the bytes match their digest."""
        if digest != self._seeking:
            return
        if blob_digest(data) != digest:  # damaged on this site's disk: fetch it again
            self._outbox.emit(ForgetBlob(digest))
            self._retry_at = now + RETRY.first_s
            return
        self._seeking, self._tries = None, 0
        try:
            content = unpack(Contributions, data)
        except Malformed:
            # Committed by a newer version of Atoll: the round stands, its details are unreadable.
            self._unreadable.add(digest)
            return
        self.record(digest, content, now)
        self._seek_gap()

    def woke(self, now: float) -> None:
        """Retry when due."""
        if now >= self._retry_at:
            self._retry_at = NEVER
            if self._seeking is not None:
                self._seek(self._seeking)

    def wake_at(self) -> float:
        """When a retry is due."""
        return self._retry_at

    def _seek_gap(self) -> None:
        """Fetch the newest round that is missing; one at a time, since each names the one before."""
        while not self._is_doubted and self._complete + 1 in self._rounds:
            self._complete += 1
        if self._seeking is not None or self._head is None:
            return
        round_, digest = self._head
        while round_ > max(self._complete, self._since - 1) and digest not in self._unreadable:
            known = self._rounds.get(round_)
            if known is None or known.contributions != digest:
                self._seek(digest)
                return
            if known.previous is None:
                break
            round_, digest = round_ - 1, known.previous
        self._is_doubted = False

    def _seek(self, digest: Digest) -> None:
        self._seeking = digest
        if self._context.is_held(digest):
            self._outbox.emit(ReadBlob(digest))
        else:
            self._outbox.emit(FetchBlob(digest, self._sources()))
