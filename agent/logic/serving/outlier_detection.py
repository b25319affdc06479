"""The one rule of health for workers, upstream servers and sites, which are all called *hosts* here.

A host is *set aside* after ``FAILURES_IN_A_ROW``, after ``FAILURES_IN_WINDOW``, or when it hangs. It then comes after
all other hosts, so the last one still gets every request. After growing pauses it gets a *trial*, and an answer brings
it back.

A failure may be the request's fault, so its effect depends on what else is known:

==================================================  ==============================================
another host has answered the same request          it counts for all applications
other applications have just failed there too       it counts for all applications
the request has failed at other hosts too           it sets nothing aside
the host goes on answering other applications       it counts only for the request's application
none of these                                       it counts only for the request's application
==================================================  ==============================================

A slow answer looks like a hang until it comes. So a late request is not given up, but *hedged*: a second host gets it
too. The first host hangs if the second one answers in a fraction of the time.

Pure: time (monotonic seconds) is passed in.

Source: Envoy, "Outlier detection": consecutive errors, failure percentage, and ejection times that grow.
"""

from collections import deque
from collections.abc import Hashable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from math import inf
from typing import Final, Generic, TypeVar

from agent.foundation.backoff import Backoff
from agent.foundation.frozen_struct import Struct
from agent.logic.serving.request_endings import Ending

FAILURES_IN_A_ROW: Final = 3
WINDOW: Final = 20
FAILURES_IN_WINDOW: Final = 6
RELAPSES: Final = 2
ANSWERS_AFTER_RELAPSES: Final = 8
"""A host that has failed again ``RELAPSES`` times within the window needs so many answers in a row to recover."""
PAUSE_S: Final = 2.0
PAUSE_S_MAX: Final = 16.0
COPY_WAIT_S: Final = 5.0
"""A trial is a copy of a request, for which nobody waits. If there is none in this time, a real request is the trial.

With ``PAUSE_S_MAX``, it leaves a recovered host 9 s to answer and be back within 30 s.
"""
COPY_S_MIN: Final = 10.0
COPY_FACTOR: Final = 20
"""A copy may take this many times as long as its original, since a host without a GPU is slow but healthy."""
COLD_S: Final = 240.0
WARM_UP_S: Final = 180.0
"""A server that was idle for ``COLD_S`` may have unloaded the model, and stop loading it when its client leaves."""
PATIENCE_FACTOR: Final = 4
"""An answer is late after this many times the upper quartile of the host's recent times."""
LONGEST_FACTOR: Final = 1.5
"""Nor is it hedged before this many times the longest recent time: long answers cost most when written twice."""
PATIENCE_S_MIN: Final = 3.0
PATIENCE_S_UNKNOWN: Final = 10.0
"""For a host that has not answered yet, and may have to load the model."""
HURRIED_S_MIN: Final = 0.5
"""A request with a near deadline is hedged earlier, but not before this time; scheduling alone causes such delays."""
GIVEN_UP_S_MIN: Final = 0.4
"""Clients that leave sooner say nothing about a host, however many they are."""
HEDGE_PAUSE_S: Final = 0.5
"""Least time between hedges of one host's requests, until it is found to hang. More would add to an overload."""
SILENT_S: Final = 60.0
"""A host with several waiting requests is shown as failing after this time without any answer."""
WITNESS_S: Final = 30.0
"""For so long, what happened to one application's request says something about those of another."""
OUTDATED_S: Final = 300.0
"""After so long without a request, nobody knows whether a host still fails."""
HOSTS_MAX: Final = 4096
APPLICATIONS_MAX: Final = 64
"""Hosts, and applications of each host, that are remembered; the oldest is dropped."""
HANGS: Final = "it does not answer in time"
_EVERYONE: Final = None

H = TypeVar("H", bound=Hashable)


@dataclass(slots=True, eq=False)
class Attempt(Generic[H]):
    """A request's turn at one host."""

    host: H
    application: str
    is_stream: bool
    begun_at: float
    heard_at: float
    """When the last piece came; at first ``begun_at``."""
    earlier: "tuple[Attempt[H], ...]"
    """The same request's attempts before this one."""
    has_begun: bool = False
    is_over: bool = False
    failure: str = ""
    rejection: str = ""
    """The host has called the request invalid. That becomes its failure if another host answers the request."""
    is_grave: bool = False
    """This failure alone is enough to set the host aside."""
    is_excused: bool = False
    """The request has failed at other hosts too, and none has answered it."""
    counts_for_everyone: bool = False
    is_lone_failure: bool = False
    """Its host has been answering other requests, so this one may be to blame."""


class Outlier(Struct, Generic[H]):
    """A host that is to be shown as failing."""

    host: H
    why: str
    is_outdated: bool = False
    """It has had no request for ``OUTDATED_S``."""
    is_excused: bool = False
    """Its requests fail at other hosts too."""


@dataclass(slots=True)
class _Record(Generic[H]):
    """A host's results since a failure, for one application or for all."""

    last_failure: Attempt[H]
    results: deque[Attempt[H] | None] = field(default_factory=lambda: deque(maxlen=WINDOW))
    """None for an answer."""
    failed_at: float = 0.0
    answers_in_a_row: int = 0
    is_out: bool = False
    """It was set aside, and has not recovered yet."""
    is_shown: bool = False
    has_relapsed: bool = False
    since: float = 0.0
    """When the present trouble began."""
    pause_s: float = PAUSE_S
    due_at: float = 0.0
    """The time of the next trial."""

    def add_failure(self, attempt: Attempt[H], now: float) -> None:
        follows_answer = not self.results or self.answers_in_a_row > 0
        if follows_answer and not self.is_out:
            self.since = now
        self.results.append(attempt)
        self.last_failure = attempt
        self.failed_at = now
        self.answers_in_a_row = 0
        latest = list(self.results)[-FAILURES_IN_A_ROW:]
        is_failed = [result is not None for result in self.results if result is None or not result.is_excused]
        self.has_relapsed = sum(after and not before for before, after in pairwise(is_failed)) >= RELAPSES
        self.is_shown |= len(latest) == FAILURES_IN_A_ROW and None not in latest
        self.is_shown |= sum(is_failed) >= FAILURES_IN_WINDOW
        if (self.is_shown or attempt.is_grave) and (follows_answer or not self.is_out):
            self.is_out = True
            self.pause(now)

    def add_answer(self, now: float) -> None:
        self.results.append(None)
        self.answers_in_a_row += 1
        self.due_at = now
        if not self.has_relapsed or self.answers_in_a_row >= ANSWERS_AFTER_RELAPSES:
            self.is_out = False
            self.is_shown = False

    def pause(self, now: float) -> None:
        self.due_at = now + self.pause_s
        self.pause_s = Backoff(PAUSE_S, PAUSE_S_MAX).next_s(self.pause_s)

    def rest_s(self, now: float) -> float:
        if not self.is_out or self.last_failure.is_excused:
            return 0.0
        if self.answers_in_a_row:  # further trials follow at once
            return 0.0
        return max(self.due_at + COPY_WAIT_S - now, 0.0)


@dataclass(slots=True)
class _Host:
    """How a host has been answering."""

    times_s: tuple[deque[float], ...] = field(default_factory=lambda: (deque(maxlen=WINDOW), deque(maxlen=WINDOW)))
    """Times to whole answers, and to the first pieces of streams."""
    answered_at: dict[str, float] = field(default_factory=dict)
    """By application."""
    heard_at: float = -inf
    waiting: int = 0
    """Requests that it has."""
    waiting_since: float = 0.0
    hedged_at: float = -inf
    unanswered_since: float = inf
    """Since then, its requests have been given up or refused, and it has answered none."""


class OutlierDetection(Generic[H]):
    """What one sender has learned about the hosts to which it gives requests."""

    def __init__(self, patience_s_min: float = PATIENCE_S_MIN) -> None:
        self._patience_s_min = patience_s_min
        self._hosts: dict[H, _Host] = {}
        self.troubled: dict[H, dict[str | None, _Record[H]]] = {}
        """The hosts with a recent failure. While there is none, callers need not ask further."""
        self.ejections = 0
        """How often a host was set aside for all applications."""

    # --- choosing ----------------------------------------------------------------------------------
    def rest_s(self, host: H, now: float, application: str | None = _EVERYONE) -> float:
        """Return for how long the host comes after all others; 0 if it does not."""
        return max((record.rest_s(now) for record in self._records(host, application)), default=0.0)

    def is_out(self, host: H, application: str | None = _EVERYONE) -> bool:
        """Whether it has failed and not recovered yet, whoever is to blame. It is then a poor second choice."""
        return any(record.is_out for record in self._records(host, application))

    def is_failing(self, host: H, now: float, application: str | None = _EVERYONE) -> bool:
        """Whether a request would probably fail there, even if it would at other hosts too.

        That ends when a real request is due as its trial: a host that all clients avoid could never recover.
        """
        return any(
            record.is_out
            and not record.answers_in_a_row
            and now < record.due_at + COPY_WAIT_S
            and (name == application or self._is_shown(host, name, record))
            for name, record in self.troubled.get(host, {}).items()
        )

    def due(self, now: float, *, is_stream: bool) -> list[H]:
        """Return the hosts that should get a copy of a request that another host has answered."""
        found = []
        for host, records in self.troubled.items():
            for name, record in records.items():
                is_telling = is_stream or not record.last_failure.has_begun  # only streams may break there
                if is_telling and now >= record.due_at and self._needs_trial(host, name, record):
                    found.append(host)
                    break
        return found

    def keeps_failing(self, host: H) -> bool:
        """Whether a host has failed so often that it is no accident."""
        records = self.troubled.get(host, {})
        return any(record.is_shown and self._is_shown(host, name, record) for name, record in records.items())

    def cold_hosts(self, attempts: Iterable[Attempt[H]], now: float) -> list[H]:
        """Return the hosts that a request has left while they may have been loading; their copy gets ``WARM_UP_S``."""
        left = {attempt.host: self._host(attempt.host) for attempt in attempts if attempt.failure == HANGS}
        return [host for host, state in left.items() if not state.waiting and now - state.heard_at >= COLD_S]

    def patience_s(self, host: H, *, is_stream: bool, left_s: float = inf) -> float:
        """Return after how long a request is late; ``left_s``: the time that it had until its deadline."""
        usual_s = self._usual_s(host, is_stream=is_stream)
        hurried_s = max(left_s / 2, HURRIED_S_MIN)
        if usual_s is None:
            return min(PATIENCE_S_UNKNOWN, hurried_s)
        return max(PATIENCE_FACTOR * usual_s, min(self._patience_s_min, hurried_s))

    def take_hedge(self, attempt: Attempt[H], deadline: float, now: float) -> bool:
        """Return whether a second host should get the request now, and count that hedge."""
        is_due = self.is_hedge_due(attempt, deadline, now)
        if is_due:
            self.note_hedge(attempt.host, now)
        return is_due

    def is_at_work(self, attempt: Attempt[H], now: float) -> bool:
        """Whether the host has lately answered other requests, after it got this one."""
        heard_at = self._host(attempt.host).heard_at
        return heard_at > attempt.begun_at and now - heard_at < self.patience_s(attempt.host, is_stream=False)

    def note_hedge(self, host: H, now: float) -> None:
        """Note that a second host gets a request that is late at this one."""
        self._host(host).hedged_at = now

    def is_hedge_due(self, attempt: Attempt[H], deadline: float, now: float) -> bool:
        """Return whether a second host should get the request now."""
        if attempt.has_begun or attempt.is_over:
            return False
        left_s = deadline - attempt.begun_at
        if now - attempt.begun_at < self.patience_s(attempt.host, is_stream=attempt.is_stream, left_s=left_s):
            return False
        state = self._host(attempt.host)
        longest_s = max(state.times_s[attempt.is_stream], default=0.0)
        is_within_range = now - attempt.begun_at < min(LONGEST_FACTOR * longest_s, left_s / 2)
        if is_within_range and attempt.host not in self.troubled:
            return False
        return now >= state.hedged_at + HEDGE_PAUSE_S or self.is_out(attempt.host)

    def outliers(self, now: float) -> Iterator[Outlier[H]]:
        """Yield the hosts that fail, also if they still get requests for lack of others."""
        for host, state in self._hosts.items():
            records = self.troubled.get(host, {})
            shown = [record for name, record in records.items() if self._is_shown(host, name, record)]
            if shown:
                latest = max(shown, key=lambda record: record.failed_at)
                is_outdated = now - max(latest.failed_at, state.heard_at) >= OUTDATED_S and not state.waiting
                is_excused = all(record.last_failure.is_excused for record in shown)
                yield Outlier(host, latest.last_failure.failure, is_outdated, is_excused)
            elif state.waiting >= FAILURES_IN_A_ROW:
                silent_s = now - max(state.heard_at, state.waiting_since)
                if silent_s >= max(SILENT_S, self.patience_s(host, is_stream=False)):
                    yield Outlier(host, HANGS)

    # --- learning ----------------------------------------------------------------------------------
    def begin(
        self, host: H, application: str, now: float, earlier: tuple[Attempt[H], ...] = (), *, is_stream: bool = False
    ) -> Attempt[H]:
        """Note that a host gets a request, which is its trial if one is due. The caller must ``end`` the attempt."""
        state = self._host(host)
        if not state.waiting:
            state.waiting_since = now
        state.waiting += 1
        if host in self.troubled:
            self.start_trial(host, now, application)
        return Attempt(host, application, is_stream, now, now, earlier)

    def start_trial(self, host: H, now: float, application: str | None = _EVERYONE) -> None:
        """Begin the next pause if a trial is due, so that no other request is one too."""
        for name, record in self.troubled.get(host, {}).items():
            is_meant = application is _EVERYONE or name in (application, _EVERYONE)
            if is_meant and record.is_out and now >= record.due_at:
                record.pause(now)

    def start_copy(self, host: H, original_s: float, now: float) -> float:
        """As ``start_trial``, for a copy of a request that took ``original_s``; return how long the copy may take."""
        self.start_trial(host, now)
        return max(COPY_S_MIN, COPY_FACTOR * original_s, self.patience_s(host, is_stream=False))

    def heard(self, attempt: Attempt[H], now: float) -> None:
        """Note a piece of an answer. The first one shows that the request is not to blame for earlier failures."""
        self._hear(self._host(attempt.host), attempt, now)

    def _hear(self, state: _Host, attempt: Attempt[H], now: float) -> None:
        state.heard_at = now
        state.unanswered_since = inf
        attempt.heard_at = now
        if attempt.has_begun:
            return
        attempt.has_begun = True
        took_s = now - attempt.begun_at
        state.times_s[attempt.is_stream].append(took_s)
        for earlier in attempt.earlier:
            if earlier.host != attempt.host:
                self._blame(earlier, took_s, now)

    def end(self, attempt: Attempt[H], ending: Ending, now: float, why: str = "", *, is_grave: bool = False) -> None:
        """Note how an attempt has ended.

        ``why`` describes a failure to operators and other sites, so it must not quote the request or the answer.
        ``is_grave``: it is worse than an error, such as a crash. So is any failure of an answer that has begun.
        """
        attempt.is_over = True
        state = self._host(attempt.host)
        state.waiting -= state.waiting > 0
        if ending is Ending.ANSWERED:
            self._hear(state, attempt, now)
            self._add_answer(attempt, now)
        elif attempt.failure:
            return  # it was overtaken, and has been counted
        elif ending is Ending.FAILED:
            attempt.is_grave = is_grave or attempt.has_begun
            self._add_failure(attempt, why or "it has failed", now)
        elif ending in (Ending.HUNG, Ending.STOPPED) and self._has_hung(attempt, now):
            self._add_failure(attempt, HANGS, now)
        elif ending is Ending.STOPPED and attempt.has_begun:
            self._add_answer(attempt, now)
        elif attempt.rejection:
            # A bad request is no trial, so the next one is. The pause begins if another host answers this one.
            for record in self._records(attempt.host, attempt.application):
                record.due_at = min(record.due_at, now - COPY_WAIT_S)

    def set_aside(self, host: H, why: str, now: float) -> None:
        """Note a failure that no request can have caused, such as a refused connection."""
        self._host(host)
        attempt = Attempt(host, "", is_stream=False, begun_at=now, heard_at=now, earlier=(), failure=why, is_grave=True)
        self._count_for_everyone(attempt, now)

    def forget(self, host: H) -> None:
        """Drop the failures of a host that is gone, or is known to be back."""
        self.troubled.pop(host, None)

    def note_refusal(self, attempt: Attempt[H], now: float) -> bool:
        """Note that a host has said it is overloaded; return whether it has long had no other work and no answer."""
        state = self._host(attempt.host)
        state.unanswered_since = min(state.unanswered_since, attempt.begun_at)
        return state.waiting <= 1 and now - state.unanswered_since >= PATIENCE_S_UNKNOWN

    def _has_hung(self, attempt: Attempt[H], now: float) -> bool:
        if self._was_silent(attempt, now):
            return True
        is_mute = self._host(attempt.host).heard_at <= attempt.begun_at and not attempt.has_begun
        return is_mute and self._note_wait(attempt, GIVEN_UP_S_MIN, now)

    def _was_silent(self, attempt: Attempt[H], now: float) -> bool:
        """The client chooses how long it waits, so only a long silence says something about the host."""
        is_at_work = not attempt.has_begun and self._host(attempt.host).heard_at > attempt.begun_at
        return not is_at_work and now - attempt.heard_at >= self.patience_s(attempt.host, is_stream=attempt.is_stream)

    def _usual_s(self, host: H, *, is_stream: bool) -> float | None:
        state = self._hosts.get(host)
        times_s = sorted(state.times_s[is_stream]) if state else []
        return times_s[(len(times_s) - 1) * 3 // 4] if times_s else None

    def _note_wait(self, attempt: Attempt[H], least_s: float, now: float) -> bool:
        """Return whether it counts as a failure that an attempt was given up, after at least ``least_s``.

        Short deadlines and early hedges end each wait soon. Such waits add up while the host answers nothing.
        """
        waited_s = now - attempt.begun_at
        usual_s = self._usual_s(attempt.host, is_stream=attempt.is_stream) or 0.0
        if waited_s < max(PATIENCE_FACTOR * usual_s, least_s):
            return False
        state = self._host(attempt.host)
        state.unanswered_since = min(state.unanswered_since, attempt.begun_at)
        return now - state.unanswered_since >= self.patience_s(attempt.host, is_stream=attempt.is_stream)

    def _blame(self, attempt: Attempt[H], other_took_s: float, now: float) -> None:
        """Another host has answered the attempt's request."""
        if attempt.rejection and not attempt.failure:
            self._add_failure(attempt, attempt.rejection, now)
            self.start_trial(attempt.host, now, attempt.application)
        elif not attempt.failure:
            if attempt.is_over or attempt.has_begun or not self._note_wait(attempt, 2 * other_took_s, now):
                return
            attempt.is_grave = self._was_silent(attempt, now)
            self._add_failure(attempt, HANGS, now)
        attempt.is_excused = False
        if not self._answers_others(attempt.host, attempt.application):
            self._count_for_everyone(attempt, now)

    def _add_failure(self, attempt: Attempt[H], why: str, now: float) -> None:
        attempt.failure = why
        for earlier in attempt.earlier:
            if earlier.failure and earlier.host != attempt.host and not attempt.has_begun:
                earlier.is_excused = True
                attempt.is_excused = True
        own = self._record(attempt, attempt.application)
        own.add_failure(attempt, now)
        attempt.is_lone_failure = not self._is_shown(attempt.host, attempt.application, own)
        if attempt.is_excused or self._answers_others(attempt.host, attempt.application):
            return
        for name, record in tuple(self.troubled[attempt.host].items()):
            is_fresh = not record.answers_in_a_row and now - record.failed_at < WITNESS_S
            is_witness = name != attempt.application and is_fresh and not record.last_failure.is_excused
            if is_witness or (name is _EVERYONE and record.is_out):
                self._count_for_everyone(attempt, now)

    def _count_for_everyone(self, attempt: Attempt[H], now: float) -> None:
        if not attempt.counts_for_everyone:
            attempt.counts_for_everyone = True
            record = self._record(attempt, _EVERYONE)
            was_out = record.is_out
            record.add_failure(attempt, now)
            self.ejections += record.is_out and not was_out

    def _add_answer(self, attempt: Attempt[H], now: float) -> None:
        answered_at = self._hosts[attempt.host].answered_at
        if attempt.application not in answered_at and len(answered_at) >= APPLICATIONS_MAX:
            del answered_at[next(iter(answered_at))]
        answered_at[attempt.application] = now
        if attempt.host not in self.troubled:
            return
        records = self.troubled[attempt.host]
        for name, record in tuple(records.items()):
            if name in (attempt.application, _EVERYONE):
                record.add_answer(now)
            else:  # the trials with others' requests must not have put off its own
                record.due_at = min(record.due_at, record.failed_at + PAUSE_S_MAX)
            if record.answers_in_a_row >= WINDOW or now - record.failed_at >= OUTDATED_S:
                del records[name]
        if not records:
            del self.troubled[attempt.host]

    def _answers_others(self, host: H, application: str) -> bool:
        """Whether the host has answered another application well since it began to fail for this one."""
        records = self.troubled.get(host, {})
        if application not in records:
            return False
        since = max(records[application].since, records[application].failed_at - WITNESS_S)
        for name, answered_at in self._host(host).answered_at.items():
            record = records.get(name)
            is_content = record is None or (record.answers_in_a_row > 0 and not record.is_out)
            if name != application and answered_at > since and is_content:
                return True
        return False

    def _is_shown(self, host: H, application: str | None, record: _Record[H]) -> bool:
        if application is _EVERYONE:
            return record.is_out
        return record.is_shown and not self._answers_others(host, application)

    def _needs_trial(self, host: H, application: str | None, record: _Record[H]) -> bool:
        return record.is_out and (application is _EVERYONE or not self._answers_others(host, application))

    def _records(self, host: H, application: str | None) -> list[_Record[H]]:
        records = self.troubled.get(host, {})
        return [records[name] for name in (_EVERYONE, application) if name in records]

    def _record(self, attempt: Attempt[H], application: str | None) -> _Record[H]:
        records = self.troubled.setdefault(attempt.host, {})
        if application not in records:
            if len(records) >= APPLICATIONS_MAX:
                del records[min(records, key=lambda name: records[name].failed_at)]
            records[application] = _Record(attempt)
        return records[application]

    def _host(self, host: H) -> _Host:
        if host not in self._hosts:
            if len(self._hosts) >= HOSTS_MAX:
                oldest = next(iter(self._hosts))
                del self._hosts[oldest]
                self.forget(oldest)
            self._hosts[host] = _Host()
        return self._hosts[host]
