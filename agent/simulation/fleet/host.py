"""One simulated computer: its place, its disk, and the control process with its one CPU."""

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any, Final

from agent.foundation.database_write_requests import Put, Scalar
from agent.foundation.ids import Digest, SiteId
from agent.foundation.state_machine_interface import NEVER, Woke
from agent.logic.catalog.rollout import TABLE as ROLLOUTS
from agent.logic.catalog.rollout import RolloutState
from agent.logic.federation.state import events as job
from agent.logic.membership.events import LoopLagged, SendGossip
from agent.logic.site.restored_state import COORDINATE_KEY, StoredState
from agent.logic.site.site import Site
from agent.logic.site.site_events_and_effects import BlobStored, SiteEffect, SiteEvent
from agent.simulation.fleet.keys import SiteKeys
from agent.simulation.fleet.scenario import EVENT_S, FleetScenario
from agent.simulation.nat import Router
from agent.simulation.network import Network
from agent.wire.catalog_documents import Document
from agent.wire.membership_records import Endpoint, FailedCheck, Stage
from agent.wire.mesh_calls import Introduction
from agent.wire.messagepack_codec import unpack

LAG_REPORTED_MIN_S, TICK_S, STARVED_SHARE, STARVED_CHECK_S = 0.2, 0.001, 0.5, 1.0
"""As in ``daemon.core.state_machine_driver``."""


@dataclass(eq=False, slots=True)
class Host:
    """What outlasts a site's process."""

    keys: SiteKeys
    id: SiteId
    endpoint: Endpoint
    place: tuple[float, float]
    """In the unit square."""
    router: Router | None
    has_data: bool
    process: "Process | None" = None
    """None while the power is off."""
    boot_epoch: int = 0
    side: int = 0
    """Hosts on different sides are cut off from each other."""
    blobs: set[Digest] = field(default_factory=set)
    rows: dict[tuple[str, Scalar, Scalar], Any] = field(default_factory=dict)
    """The tables of documents and rollouts."""
    coordinate: bytes = b""
    peers: tuple[Introduction, ...] = ()
    uplink_free_at: float = 0.0
    sent: Counter[str] = field(default_factory=Counter)
    """Bytes by their purpose."""
    received: Counter[str] = field(default_factory=Counter)
    """The same for the gossip and calls that were sent to it."""

    def store(self, put: Put) -> None:
        """Keep a row if ``stored`` reads it."""
        row = put.row
        if row.get("key") == COORDINATE_KEY and isinstance(row["value"], bytes):
            self.coordinate = row["value"]
        elif put.table in ("documents", ROLLOUTS):
            self.rows[put.table, row.get("kind"), row.get("name", row.get("model"))] = row

    def stored(self) -> StoredState:
        """What a starting process reads; jobs are left out."""
        tables: dict[str, list[Any]] = {"documents": [], ROLLOUTS: []}
        for (table, _, _), row in self.rows.items():
            tables[table].append(row)
        return StoredState(
            peers=self.peers,
            documents=tuple(unpack(Document, row["document"]) for row in tables["documents"]),
            rollouts={
                row["model"]: (
                    row["rollout"],
                    RolloutState(Stage(row["stage"]), FailedCheck(row["gate"]), row["reason"]),
                )
                for row in tables[ROLLOUTS]
            },
            blobs=frozenset(self.blobs),
            coordinate=self.coordinate,
        )


WAITING_PACKETS_MAX: Final = 900
"""What the receive buffer of the gossip socket holds."""


class Process:
    """Does one thing at a time, and lets effects wait for the disk as ``daemon.core.state_machine_driver`` does."""

    site: Site

    def __init__(
        self,
        host: Host,
        clock: Network[SiteId],
        plan: FleetScenario,
        rng: Random,
        perform: Callable[["Process", SiteEffect], None],
    ) -> None:
        """``site`` is set afterwards, because making it costs CPU."""
        self.host, self._clock, self._plan, self._rng = host, clock, plan, rng
        self._perform = perform
        self.is_running = True
        self.started_at = clock.now
        self.cpu_s = self._checked_cpu_s = self._reported_s = 0.0
        self._checked_at = clock.now
        self._busy_until, self._due_at, self._timer_at = clock.now, NEVER, NEVER
        self._waiting: deque[tuple[float, Callable[..., None], tuple[object, ...]]] = deque()
        self._unwritten: list[list[SiteEffect]] = []
        self._is_writing = False

    @property
    def is_full(self) -> bool:
        """Whether the kernel drops datagrams."""
        return len(self._waiting) >= WAITING_PACKETS_MAX

    def pay(self, cpu_s: float) -> None:
        """Keep the CPU busy."""
        cpu_s *= self._plan.cpu_factor
        self.cpu_s += cpu_s
        self._busy_until = max(self._busy_until, self._clock.now) + cpu_s

    def do(self, cpu_s: float, action: Callable[..., None], *arguments: object) -> None:
        """Run ``action`` when the CPU is free, unless the process ends first."""
        if not self.is_running:
            return
        if self._waiting or self._busy_until > self._clock.now:
            self._waiting.append((cpu_s, action, arguments))
            if len(self._waiting) == 1:
                self._clock.call_at(self._busy_until, self._continue)
        else:
            self.pay(cpu_s)
            action(*arguments)

    def later(self, after_s: float, action: Callable[..., None], *arguments: object) -> None:
        """As ``do``, after a delay."""
        self._clock.call_at(self._clock.now + after_s, self.do, EVENT_S, action, *arguments)

    def _continue(self) -> None:
        if not self.is_running:
            return
        cpu_s, action, arguments = self._waiting[0]
        self.pay(cpu_s)
        action(*arguments)
        self._waiting.popleft()
        if self._waiting:
            self._clock.call_at(self._busy_until, self._continue)

    # --- the machine -----------------------------------------------------------------------------
    def feed(self, event: SiteEvent) -> None:
        """Give the machine an event; call it only from an action of ``do``."""
        now = self._clock.now
        self._lagged(now - self._due_at)
        self._take(self.site.step(event, now))
        self._due_at = due_at = max(self.site.wake_at(), now + TICK_S)
        if due_at < self._timer_at:
            self._set_timer(due_at)

    def _set_timer(self, at: float) -> None:
        self._timer_at = at
        self._clock.call_at(at, self._ring, at)

    def _ring(self, at: float) -> None:
        if at != self._timer_at:
            return
        if at < self._due_at and at < self.site.wake_at():
            self._set_timer(self._due_at)
        else:
            self.do(EVENT_S, self._wake)

    def _wake(self) -> None:
        self._timer_at = NEVER
        if (since_s := self._clock.now - self._checked_at) >= STARVED_CHECK_S:
            waited_s = (self.cpu_s - self._checked_cpu_s) * (1 - 1 / self._plan.cpu_factor)
            if waited_s > STARVED_SHARE * since_s:
                self._lagged(waited_s - self._reported_s)
            self._checked_at, self._checked_cpu_s, self._reported_s = (self._clock.now, self.cpu_s, 0.0)
        self.feed(Woke())

    def _lagged(self, lag_s: float) -> None:
        if lag_s > LAG_REPORTED_MIN_S:
            self._reported_s += lag_s
            self._take(self.site.step(LoopLagged(lag_s), self._clock.now))

    def _take(self, effects: list[SiteEffect]) -> None:
        waiting, needs_disk = [], self._is_writing
        for effect in effects:
            if type(effect) is SendGossip:
                self._perform(self, effect)
            else:
                waiting.append(effect)
                needs_disk = needs_disk or isinstance(effect, job.Persist | job.StoreBytes)
        if not needs_disk:
            for effect in waiting:
                self._perform(self, effect)
        elif waiting:
            self._unwritten.append(waiting)
            if not self._is_writing:
                self._write()

    # --- the disk --------------------------------------------------------------------------------
    def _write(self) -> None:
        self._is_writing = True
        effects, self._unwritten = [effect for some in self._unwritten for effect in some], []
        needs_disk = any(isinstance(effect, job.Persist | job.StoreBytes) for effect in effects)
        takes_s = self._plan.commit_s * self._rng.uniform(0.5, 1.5) * needs_disk
        self.later(takes_s, self._finish_write, effects)

    def _finish_write(self, effects: list[SiteEffect]) -> None:
        results: list[SiteEvent] = []
        for effect in effects:
            if not isinstance(effect, job.Persist):
                self._perform(self, effect)
                if isinstance(effect, job.StoreBytes):
                    results.append(BlobStored(effect.digest))
                continue
            for put in effect.writes:
                if isinstance(put, Put):
                    self.host.store(put)
            if effect.token is not None:
                results.append(job.Persisted(effect.token))
        for result in results:
            self.feed(result)
        self._is_writing = False
        if self._unwritten:
            self._write()
