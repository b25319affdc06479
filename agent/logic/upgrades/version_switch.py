"""Puts a new version of the agent in the place of the present one, and takes it back if the site does not get well.

Theory of operation. Each version has a folder of its own, which is complete before it is used. The link ``current``
says which one runs, and ``proven`` which one is known to work: the installer itself runs from there. A change is one
rename of ``current``, and each step is on disk before the next one. Whoever is killed at any step leaves ``current``
pointing to a complete version, and ``Started`` goes on from there. The new version stays once the site has reported
that it is healthy. If it does not in time, crashes repeatedly, or takes the machine down with it, the former one is
back. The agent then observes the version and may give it up, which it cannot do if it keeps crashing. So crashes are
counted until the version has run for a whole observation without one. The journal has the start of that observation,
and what is left of it, because time in which the machine was off does not count.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal, assert_never

from agent.foundation.state_machine_interface import NEVER
from agent.wire.installer_messages import REASON_CHARS_MAX, Journal, Phase

HEALTHY_S_MAX = 300.0
"""Longest time until the site is healthy: large language models take two minutes to load from a slow disk."""
CRASHES_MAX = 3
"""One crash may have another cause."""
STARTS_MAX = 3
"""After so many restarts of the machine, a version on trial is given up."""
OBSERVED_MORE_S = 600
"""Time that the agent has after the observation to give the version up."""
STORE_EVERY_S = 3600
"""How often the progress of an observation is stored. The agent stores its own more often, and so ends first."""


# --- events --------------------------------------------------------------------------------------
@dataclass(frozen=True, slots=True)
class Started:
    """The installer starts, perhaps because it was killed or the machine was switched off."""


@dataclass(frozen=True, slots=True)
class Unpacked:
    """A checked version is complete on disk and is to replace the present one."""

    attempt: bytes
    version: str
    present: str
    signed_ms: int
    observe_s: float
    """How long the agent will observe the version once it is healthy."""


@dataclass(frozen=True, slots=True)
class RollbackOrdered:
    """The former version is to come back."""

    attempt: bytes
    signed_ms: int
    reason: str


@dataclass(frozen=True, slots=True)
class Observed:
    """The state of the site while a new version is tried."""

    why: str
    """Why the site is not healthy; empty if it is."""
    crashes: int
    """Since the version was started."""
    wall_s: int
    """Unix time."""
    boot: str = ""
    """Changes when the machine starts; empty: unknown."""


SwitchEvent = Started | Unpacked | RollbackOrdered | Observed


# --- effects -------------------------------------------------------------------------------------
@dataclass(frozen=True, slots=True)
class StoreJournal:
    """Put the journal on disk."""

    journal: Journal


@dataclass(frozen=True, slots=True)
class SetSymlink:
    """Let ``name`` point to the folder of ``version``; if that is empty, to whatever ``current`` points to."""

    name: Literal["current", "proven"]
    version: str


@dataclass(frozen=True, slots=True)
class Restart:
    """Restart the agent; it hands over its requests first."""


@dataclass(frozen=True, slots=True)
class KeepOnly:
    """Remove all other versions."""

    versions: tuple[str, ...]


SwitchEffect = StoreJournal | SetSymlink | Restart | KeepOnly


def may_give_up(journal: Journal, wall_s: float) -> bool:
    """Whether the agent may still give up the version of ``journal`` by itself, at Unix time ``wall_s``."""
    over_s = journal.kept_s + journal.observe_s + OBSERVED_MORE_S
    return journal.phase is Phase.KEPT and journal.kept_s <= wall_s <= over_s


class VersionSwitch:
    """Machine[SwitchEvent, SwitchEffect] of one machine's agent."""

    def __init__(self, journal: Journal, healthy_s_max: float = HEALTHY_S_MAX) -> None:
        """Continue from the journal on disk."""
        self.journal, self._healthy_s_max = journal, healthy_s_max
        self._give_up_at = NEVER
        self._observed_at = NEVER
        """When a version that was healthy will have run for a whole observation; NEVER: none is observed."""
        self._crashes: int | None = None
        """Crashes when that observation began; None: the installer has started meanwhile."""

    @property
    def is_observing(self) -> bool:
        """Whether crashes of a version that was healthy still bring the former one back."""
        return self.journal.phase in (Phase.KEPT, Phase.REFUSED) and self._observed_at != NEVER

    def step(self, event: SwitchEvent, now: float) -> Sequence[SwitchEffect]:
        """Return the effects, to be carried out in this order."""
        match event:
            case Started():
                return self._go_on(now)
            case Unpacked():
                assert self.journal.is_settled, "one change at a time"
                self.journal = Journal(
                    event.attempt,
                    Phase.SWITCHING,
                    event.version,
                    event.present,
                    signed_ms=event.signed_ms,
                    observe_s=int(event.observe_s),
                    removed=self.journal.removed,
                    further_removed=self.journal.further_removed,
                )
                return [StoreJournal(self.journal), *self._switch(now)]
            case RollbackOrdered():
                assert self.journal.is_settled, "one change at a time"
                self.journal = replace(self.journal, attempt=event.attempt, signed_ms=event.signed_ms)
                return self._go_back(event.reason)
            case Observed():
                if self.is_observing:
                    return self._observe(event, now)
                return self._judge(event, now) if self.journal.phase is Phase.TRYING else []
            case _:
                assert_never(event)

    def wake_at(self) -> float:
        """When the site must be healthy."""
        return self._give_up_at

    def _go_on(self, now: float) -> Sequence[SwitchEffect]:
        """Continue after the installer was killed; steps that were taken already do no harm."""
        match self.journal.phase:
            case Phase.SWITCHING:
                return self._switch(now)
            case Phase.TRYING if self.journal.starts >= STARTS_MAX:
                return self._go_back(f"the machine restarted {STARTS_MAX} times while it was tried")
            case Phase.TRYING:
                return [self._wait(now)]
            case Phase.RETURNING:
                return self._return()
            case _:
                if self.journal.phase is Phase.KEPT or self.journal.left_s:
                    self._observed_at = now + (self.journal.left_s or self.journal.observe_s)
                return [SetSymlink("proven", "")]

    def _switch(self, now: float) -> Sequence[SwitchEffect]:
        return [
            SetSymlink("proven", self.journal.former),
            SetSymlink("current", self.journal.version),
            Restart(),
            self._wait(now),
        ]

    def _wait(self, now: float) -> StoreJournal:
        self._give_up_at = now + self._healthy_s_max
        self.journal = replace(self.journal, phase=Phase.TRYING, starts=self.journal.starts + 1)
        return StoreJournal(self.journal)

    def _judge(self, seen: Observed, now: float) -> Sequence[SwitchEffect]:
        if not seen.why:
            self.journal = replace(self.journal, phase=Phase.KEPT)
            self._begin_observation(seen, self.journal.observe_s, now)
            kept = (self.journal.version, self.journal.former)
            return [StoreJournal(self.journal), SetSymlink("proven", ""), KeepOnly(kept)]
        if seen.crashes >= CRASHES_MAX:
            return self._go_back(f"it crashed {seen.crashes} times: {seen.why}")
        if now >= self._give_up_at:
            late = f"the site was not healthy after {self._healthy_s_max:.0f} s"
            return self._go_back(f"{late}: {seen.why}")
        return []

    def _observe(self, seen: Observed, now: float) -> Sequence[SwitchEffect]:
        before = self.journal
        if self._crashes is None:
            self._resume_observation(seen, now)
        if self.is_observing and seen.crashes >= CRASHES_MAX:
            return self._go_back(f"it crashed {seen.crashes} times after it had been healthy")
        if seen.crashes != self._crashes:  # the agent begins its observation anew, too
            self._begin_observation(seen, before.observe_s, now)
            return [StoreJournal(self.journal)]
        if not self.is_observing or now >= self._observed_at:
            self._observed_at = NEVER
            self.journal = replace(self.journal, left_s=0)
        elif self._observed_at - now <= before.left_s - STORE_EVERY_S:
            self.journal = replace(self.journal, left_s=before.left_s - STORE_EVERY_S)
        return [] if self.journal == before else [StoreJournal(self.journal)]

    def _begin_observation(self, seen: Observed, left_s: int, now: float) -> None:
        self.journal = replace(self.journal, kept_s=seen.wall_s, left_s=left_s, boot=seen.boot)
        self._observed_at = now + left_s
        self._crashes = seen.crashes

    def _resume_observation(self, seen: Observed, now: float) -> None:
        """Only a boot gives more time: the agent can start the installer at will, and would never run out of it."""
        journal = self.journal
        self._crashes = seen.crashes
        is_same_boot = bool(seen.boot) and seen.boot == journal.boot
        if journal.left_s and not is_same_boot:
            self._begin_observation(seen, journal.left_s, now)
        elif not 0 <= seen.wall_s - journal.kept_s < journal.observe_s:
            self._observed_at = NEVER

    def _go_back(self, reason: str) -> Sequence[SwitchEffect]:
        self._observed_at = NEVER
        self.journal = replace(self.journal, phase=Phase.RETURNING, reason=reason[:REASON_CHARS_MAX], left_s=0)
        return [StoreJournal(self.journal), *self._return()]

    def _return(self) -> Sequence[SwitchEffect]:
        self._give_up_at = NEVER
        self.journal = replace(self.journal, phase=Phase.RETURNED)
        return [
            SetSymlink("current", self.journal.former),
            Restart(),
            StoreJournal(self.journal),
            SetSymlink("proven", ""),
        ]
