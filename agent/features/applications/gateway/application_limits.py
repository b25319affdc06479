"""Applies an application's limits to the requests that enter the fleet here, and sends the reports on them."""

import asyncio
import math
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from random import Random
from typing import Any, Final

from agent.drivers.system.clock import monotonic_s, wall_s
from agent.features.applications.gateway.call_limits import CallLimits
from agent.features.applications.gateway.permit import LimitPermit, SlotWait
from agent.features.applications.logic.limits.allowance import METERED, WIRED, Allowance, Refusal
from agent.features.applications.logic.limits.responses import make_error
from agent.features.applications.logic.limits.slots import WAIT_S_MAX, Waiter
from agent.features.applications.logic.limits.terms import KEYS, QUOTAS, describe_balance, read_limits, read_zone
from agent.foundation.errors import Busy, Unreachable
from agent.foundation.state_machine_interface import NEVER
from agent.gateway.core.limit_stage import LimitStage
from agent.wire.documents.application import ApplicationEntry
from agent.wire.gateway_control_messages import KnownModel
from agent.wire.limit_messages import (
    BATCH_MAX,
    Balance,
    CoordinatorUnreachable,
    Grants,
    LimitReports,
    LimitsResumed,
    ReportsRequest,
)

ANSWER_TOKENS_MIN: Final = 512
"""Held for an answer without ``max_tokens``, unless recent ones were longer."""
LONGEST_KEPT: Final = 0.95
"""With each request, so much remains of the length of the longest recent answer."""
LENGTHS_MAX: Final = 20_000
"""Pairs of application and model whose lengths are remembered: twenty models each for 1,000 applications."""
PAUSE_PER_REPORT_S: Final = 0.005
PAUSE_S_MAX: Final = 1.0
"""After each message, so that the reports on many busy applications travel together and take little CPU time."""
FRESH_S_MAX: Final = 1.0
FRESH_STEP_S: Final = 0.02
"""An application that asks what is left waits for the coordinator, but only briefly."""


class ApplicationLimits(LimitStage[LimitPermit]):
    """Drives an ``Allowance`` for each application with limits that has used this site."""

    def __init__(self) -> None:
        super().__init__()
        self._allowances: dict[str, Allowance] = {}
        self._unlimited = Counter[str]()
        """Running requests of applications without limits. They count if a limit is set meanwhile."""
        self._longest: dict[tuple[str, str], int] = {}
        self._pace = WIRED
        self._rng = Random()  # noqa: S311 - tells runs apart, and staggers sites
        self._waiting: set[Allowance] = set()
        self._waiting_permits: dict[Waiter, LimitPermit] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = NEVER
        self._paused_until = -NEVER

    def set_entries(self, entries: Mapping[str, ApplicationEntry]) -> None:
        """Apply these limits from the next request on."""
        former = self.entries
        super().set_entries(entries)
        for name, allowance in tuple(self._allowances.items()):
            if name not in self.entries:
                if allowance.waiters:
                    allowance.set_limits({}, allowance.zone, monotonic_s())
                    self._end_waits(allowance)
                del self._allowances[name]
                self._waiting.discard(allowance)
                if allowance.running:
                    self._unlimited[name] = allowance.running
            elif self.entries[name] != former[name]:
                allowance.set_limits(read_limits(self.entries[name]), read_zone(self.entries[name]), monotonic_s())
                self._hurry(allowance)
        for name in self._unlimited.keys() & self.entries.keys():
            self._hurry(self._open(name))

    def admit(self, application: str, model: KnownModel) -> LimitPermit:
        """Begin a request of an application in ``entries``, or raise ``OverLimit``. ``finish`` must follow.

        If the permit has a ``wait``, the request must ``wait_for_slot`` before it does anything else.
        """
        allowance = self._allowances.get(application) or self._open(application)
        tokens, kind = None, model.kind
        if kind.takes_text:
            tokens = max(ANSWER_TOKENS_MIN, self._longest.get((application, model.name), 0))
        elif kind.calls_models:
            tokens = self._longest.get((application, model.name), 0)
        now = monotonic_s()
        verdict = allowance.admit(tokens, now)
        if verdict is None:
            self._schedule(allowance)
            return LimitPermit(allowance, model, tokens or 0)
        if isinstance(verdict, Refusal):
            self._schedule(allowance)
            raise make_error(allowance, verdict, now)
        permit = LimitPermit(allowance, model, tokens or 0)
        permit.wait = SlotWait(verdict, asyncio.get_running_loop().create_future())
        self._waiting_permits[verdict] = permit
        self._schedule(allowance)
        return permit

    async def wait_for_slot(self, permit: LimitPermit, deadline: float) -> None:
        """Return when the request is admitted, or raise ``OverLimit``. After that error, ``finish`` is not needed."""
        if permit.wait is None:
            return
        waiter, ended = permit.wait
        await asyncio.wait([ended], timeout=min(WAIT_S_MAX, deadline - monotonic_s()))
        if not ended.done():
            self._end_wait(permit.allowance, waiter)
            self._schedule(permit.allowance)
        if (error := ended.result()) is not None:
            raise error

    def _end_waits(self, allowance: Allowance) -> None:
        while (waiter := allowance.next_waiter(monotonic_s())) is not None:
            self._end_wait(allowance, waiter)

    def _end_wait(self, allowance: Allowance, waiter: Waiter) -> None:
        permit = self._waiting_permits.pop(waiter)
        assert permit.wait is not None
        ended = permit.wait.ended
        now = monotonic_s()
        if (refusal := allowance.end_wait(waiter, now)) is None:
            permit.wait = None
            ended.set_result(None)
        else:
            ended.set_result(make_error(allowance, refusal, now))

    def take_place(self, application: str) -> None:
        """Count running work that needs no admission, under present or later limits. ``free_place`` must follow."""
        if (allowance := self._allowances.get(application)) is not None:
            allowance.hold(1, 0)
        else:
            self._unlimited[application] += 1

    def free_place(self, application: str) -> None:
        """End what ``take_place`` has begun."""
        if (allowance := self._allowances.get(application)) is not None:
            allowance.finish(0, 0, 0, monotonic_s())
            self._schedule(allowance)
        elif self._unlimited[application] > 1:
            self._unlimited[application] -= 1
        else:
            del self._unlimited[application]

    def limit_calls(self, application: str, caller: LimitPermit | None) -> CallLimits | None:
        """Return what holds the calls of a run to the application's token limits, if it has any."""
        allowance = self.find_token_allowance(application)
        return None if allowance is None else CallLimits(self, allowance, caller)

    def find_token_allowance(self, application: str) -> Allowance | None:
        """Return the application's allowance if it has a limit of tokens."""
        if application not in self.entries:
            return None
        allowance = self._open(application)
        return allowance if any(meter.counts_tokens for meter in allowance.meters.values()) else None

    def admit_call(self, allowance: Allowance, model: KnownModel, spent: int) -> LimitPermit:
        """Begin a call of a model's code, or raise ``OverLimit``; see ``call_limits``."""
        now = monotonic_s()
        if (refusal := allowance.check_call(spent, now)) is not None:
            raise make_error(allowance, refusal, now)
        tokens = ANSWER_TOKENS_MIN if model.kind.takes_text else 0
        self.hold_for_calls(allowance, tokens)
        return LimitPermit(allowance, model, tokens, is_call=True)

    def hold_for_calls(self, allowance: Allowance, tokens: int) -> None:
        """As ``Allowance.hold_for_calls``."""
        allowance.hold_for_calls(tokens)
        if self._allowances.get(allowance.application) is allowance:
            self._schedule(allowance)

    def finish(self, permit: LimitPermit, prompt_tokens: int, answer_tokens: int, *, is_billed: bool) -> None:
        """Free what a request has held, and count it if the usage report bills it."""
        allowance = permit.allowance
        if permit.wait is not None:  # its client has left
            allowance.waiters.pop(permit.wait.waiter, None)
            self._waiting_permits.pop(permit.wait.waiter, None)
            allowance.hold(1, permit.tokens or 0)  # ``finish`` frees them
        tokens = prompt_tokens + answer_tokens if is_billed else 0
        allowance.finish(permit.tokens or 0, int(is_billed), tokens, monotonic_s())
        permit.tokens = None
        if self._allowances.get(allowance.application) is allowance:
            self._schedule(allowance)
        elif permit.wait is None:  # the limits were withdrawn meanwhile
            self.free_place(allowance.application)
        if tokens:
            key = (allowance.application, permit.model.name)
            length = answer_tokens if permit.model.kind.takes_text else tokens  # code writes its own prompts
            self._longest[key] = max(length, int(LONGEST_KEPT * self._longest.pop(key, 0)))
            if len(self._longest) > LENGTHS_MAX:
                del self._longest[next(iter(self._longest))]

    def charge(self, application: str, tokens: int) -> None:
        """Count tokens that have become known after their request's end."""
        if (allowance := self._allowances.get(application)) is not None:
            allowance.hold(1, 0)  # ``finish`` frees a place
            allowance.finish(0, 0, tokens, monotonic_s())
            self._schedule(allowance)

    async def describe(self, application: str) -> dict[str, Any]:
        """Return what is left of each of the application's limits."""
        if application not in self.entries:
            return {"application": application, "is_current": True, "is_complete": True, "limits": {}}
        allowance = self._open(application)
        asked_at = monotonic_s()
        self._hurry(allowance)
        while allowance.granted_at < asked_at and monotonic_s() < asked_at + FRESH_S_MAX:  # noqa: ASYNC110 - rare
            await asyncio.sleep(FRESH_STEP_S)

        now = monotonic_s()
        allowance.advance(now)
        limits = {}
        for limit, meter in allowance.meters.items():
            balance = Balance(limit, meter.period, meter.used, meter.held + meter.held_elsewhere)
            limits[KEYS[limit]] = describe_balance(balance, meter.size, allowance.zone)
        return {
            "application": application,
            "is_current": allowance.granted_at >= asked_at,
            "is_complete": allowance.is_recounted or QUOTAS.isdisjoint(allowance.meters),
            "limits": limits,
        }

    def receive(self, message: Grants | ReportsRequest | LimitsResumed | CoordinatorUnreachable) -> None:
        """Handle a message of the control process."""
        now = monotonic_s()
        match message:
            case Grants():
                for grant in message.grants:
                    if grant.application in self._allowances:
                        self._allowances[grant.application].take_grant(grant, now)
                        self._schedule(self._allowances[grant.application])
            case ReportsRequest():
                for application in message.applications:
                    if application in self.entries:
                        allowance = self._open(application)
                        allowance.recall_slots()
                        self._hurry(allowance)
            case LimitsResumed():
                self._resume(message, now)
            case CoordinatorUnreachable():
                for application in self._allowances.keys() & message.applications:
                    self._allowances[application].note_cut_off()
                    self._end_waits(self._allowances[application])

    def _resume(self, message: LimitsResumed, now: float) -> None:
        self._pace = METERED if message.is_metered else WIRED
        for allowance in self._allowances.values():
            allowance.pace = self._pace
        for report in message.reports:
            if report.application in self.entries:
                self._open(report.application).resume(report, now)
                self._schedule(self._allowances[report.application])

    def flush(self) -> bool:
        """Report soon what the coordinators lack of any quota, and return whether they have confirmed all."""
        lacking = [
            allowance
            for allowance in self._allowances.values()
            if any(meter.is_quota and meter.pending for meter in allowance.meters.values())
        ]
        for allowance in lacking:
            self._hurry(allowance)
        return not lacking

    def close(self) -> None:
        """Send all that is not reported yet, and return the slots."""
        if self._timer is not None:
            self._timer.cancel()
        for allowance in self._allowances.values():
            allowance.recall_slots()
        self._send([allowance for allowance in self._allowances.values() if allowance.wake_at() < NEVER])

    def _open(self, application: str) -> Allowance:
        if application not in self._allowances:
            limits = read_limits(self.entries[application])
            zone = read_zone(self.entries[application])
            self._allowances[application] = Allowance(application, limits, zone, monotonic_s(), wall_s(), self._rng)
            self._allowances[application].pace = self._pace
            self._allowances[application].hold(self._unlimited.pop(application, 0), 0)
        return self._allowances[application]

    def _hurry(self, allowance: Allowance) -> None:
        allowance.hurry()
        self._schedule(allowance)

    def _schedule(self, allowance: Allowance) -> None:
        if allowance.waiters:
            self._end_waits(allowance)
        due_at = allowance.wake_at()
        if due_at < NEVER:
            self._waiting.add(allowance)
        if due_at < self._timer_at:
            self._set_timer(due_at)

    def _set_timer(self, due_at: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        now = monotonic_s()
        self._timer_at = due_at
        wait_s = max(now, due_at, self._paused_until) - now
        self._timer = asyncio.get_running_loop().call_later(math.ceil(wait_s * 1000) / 1000, self._report)

    def _report(self) -> None:
        now = monotonic_s()
        due = [allowance for allowance in self._waiting if allowance.wake_at() <= now]
        for allowance in due:
            self._end_waits(allowance)  # the site may be cut off by now
        self._send(due)
        self._paused_until = now + min(PAUSE_S_MAX, PAUSE_PER_REPORT_S * len(due))
        self._waiting = {allowance for allowance in self._waiting if allowance.wake_at() < NEVER}
        self._timer_at = NEVER
        if self._waiting:
            self._set_timer(min(allowance.wake_at() for allowance in self._waiting))

    def _send(self, allowances: list[Allowance]) -> None:
        reports = tuple(allowance.report(monotonic_s()) for allowance in allowances)
        with suppress(Busy, Unreachable):  # a report without an answer is repeated
            for start in range(0, len(reports), BATCH_MAX):
                self.post(LimitReports(reports[start : start + BATCH_MAX]))
