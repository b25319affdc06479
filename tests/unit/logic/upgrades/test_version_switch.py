"""A machine always has a complete version that runs, whoever is killed at which step."""

from dataclasses import dataclass, field, replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.logic.upgrades.version_switch import (
    CRASHES_MAX,
    HEALTHY_S_MAX,
    OBSERVED_MORE_S,
    STARTS_MAX,
    KeepOnly,
    Observed,
    Restart,
    RollbackOrdered,
    SetSymlink,
    Started,
    StoreJournal,
    SwitchEvent,
    Unpacked,
    VersionSwitch,
    may_give_up,
)
from agent.wire.installer_messages import Journal, Phase

NEW = Unpacked(b"attempt1", "2", "1", 1000, 60.0)


@dataclass
class Machine:
    """A machine with a disk, on which the installer may be killed before any effect."""

    is_good: bool
    deaths: list[int] = field(default_factory=list)
    """After so many effects each; then it starts again."""
    journal: Journal = Journal()  # noqa: RUF009 - immutable
    links: dict[str, str] = field(default_factory=lambda: {"current": "1", "proven": ""})
    versions: set[str] = field(default_factory=lambda: {"0", "1", "2"})
    runs: str = "1"
    now: float = 0.0

    def change(self, event: SwitchEvent) -> None:
        switch = VersionSwitch(self.journal)
        while not self._do(switch, event):
            switch, event = VersionSwitch(self.journal), Started()
            if self.journal.is_settled and self.journal.attempt != NEW.attempt:
                event = NEW  # killed before the first step: the order is still there
        while not switch.journal.is_settled:
            self.now += 1.0
            is_well = self.runs == "1" or self.is_good
            seen = Observed("" if is_well and self.runs == "2" else "no", 0 if is_well else 3, 5000)
            if not self._do(switch, seen):
                switch = VersionSwitch(self.journal)
                self._do(switch, Started())

    def _do(self, switch: VersionSwitch, event: SwitchEvent) -> bool:
        """Carry out the effects; False if the installer was killed meanwhile."""
        left = self.deaths.pop() if self.deaths else 99
        for effect in switch.step(event, self.now):
            if not left:
                self.runs = self.links["current"]  # the machine was switched off and on again
                return False
            left -= 1
            match effect:
                case StoreJournal(journal):
                    self.journal = journal
                case SetSymlink(name, version):
                    self.links[name] = version
                case Restart():
                    self.runs = self.links["current"]
                case KeepOnly(versions):
                    self.versions &= set(versions)
            proven = self.links["proven"] or self.links["current"]
            assert {self.links["current"], proven} <= self.versions
            assert self.is_good or proven == "1", "the installer itself must work"
        return True


@given(is_good=st.booleans(), deaths=st.lists(st.integers(0, 6), max_size=2))
def test_whoever_is_killed_the_machine_ends_with_a_version_that_works(*, is_good: bool, deaths: list[int]) -> None:
    machine = Machine(is_good, deaths)
    machine.change(NEW)
    wanted = "2" if is_good else "1"
    assert (machine.runs, machine.links["current"]) == (wanted, wanted)
    assert machine.journal.phase is (Phase.KEPT if is_good else Phase.RETURNED)
    assert machine.journal.reason == ("" if is_good else "it crashed 3 times: no")
    assert machine.versions >= {"1"}


def test_a_version_that_is_kept_leaves_only_the_one_before_it() -> None:
    machine = Machine(is_good=True)
    machine.change(NEW)
    assert machine.versions == {"1", "2"}


def test_a_site_that_does_not_get_well_or_restarts_the_machine_gets_its_former_version() -> None:
    switch = VersionSwitch(Journal())
    switch.step(NEW, 10.0)
    assert switch.wake_at() == 10.0 + HEALTHY_S_MAX
    assert switch.step(Observed("lonely", CRASHES_MAX - 1, 0), 10.0 + HEALTHY_S_MAX - 1) == []
    assert SetSymlink("current", "1") in switch.step(Observed("lonely", 0, 0), 10.0 + HEALTHY_S_MAX)
    assert switch.journal.reason == "the site was not healthy after 300 s: lonely"

    journal = Journal(NEW.attempt, Phase.TRYING, "2", "1", starts=STARTS_MAX - 1)
    assert VersionSwitch(journal).step(Started(), 0.0)[-1] == StoreJournal(
        Journal(NEW.attempt, Phase.TRYING, "2", "1", starts=STARTS_MAX)
    )
    switch = VersionSwitch(Journal(NEW.attempt, Phase.TRYING, "2", "1", starts=STARTS_MAX))
    assert SetSymlink("current", "1") in switch.step(Started(), 0.0)


def test_the_agent_may_give_a_version_up_while_it_observes_it() -> None:
    switch = VersionSwitch(Journal())
    switch.step(NEW, 0.0)
    assert not may_give_up(switch.journal, 5000)
    switch.step(Observed("", 0, 5000), 9.0)
    last_s = 5000 + 60 + OBSERVED_MORE_S
    assert may_give_up(switch.journal, last_s)
    assert not may_give_up(switch.journal, last_s + 1)
    assert Restart() in switch.step(RollbackOrdered(NEW.attempt, 1000, "too slow"), 20.0)
    assert (switch.journal.phase, switch.journal.reason) == (Phase.RETURNED, "too slow")


def healthy_at_first() -> VersionSwitch:
    switch = VersionSwitch(Journal())
    switch.step(NEW, 0.0)
    switch.step(Observed("", 0, 5000, "boot"), 0.0)
    return switch


def test_a_version_that_keeps_crashing_after_it_was_healthy_is_taken_back() -> None:
    switch = healthy_at_first()
    for crashes in range(1, CRASHES_MAX):  # together for longer than one observation
        effects = switch.step(Observed("", crashes, 5000), 50.0 * crashes)
        assert (effects, switch.journal.phase) == ([StoreJournal(switch.journal)], Phase.KEPT)
        assert switch.step(Observed("", crashes, 5000), 50.0 * crashes + 49) == []
    assert SetSymlink("current", "1") in switch.step(Observed("", CRASHES_MAX, 5000), 150.0)
    assert switch.journal.reason == "it crashed 3 times after it had been healthy"
    assert not switch.is_observing


def test_crashes_after_a_whole_observation_are_not_the_fault_of_the_version() -> None:
    switch = healthy_at_first()
    switch.step(Observed("", 0, 5060), NEW.observe_s)
    assert not switch.is_observing
    assert switch.step(Observed("", CRASHES_MAX, 5061), 61.0) == []


def test_an_installer_that_starts_again_goes_on_only_with_an_observation_under_way() -> None:
    for wall_s, phase in ((5059, Phase.RETURNED), (5060, Phase.KEPT), (0, Phase.KEPT)):
        switch = VersionSwitch(healthy_at_first().journal)
        switch.step(Started(), 0.0)
        switch.step(Observed("", CRASHES_MAX, wall_s, "boot"), 1.0)
        assert (switch.journal.phase, switch.is_observing) == (phase, False)


def test_an_observation_that_a_crash_has_extended_goes_on_when_the_installer_starts_again() -> None:
    switch = healthy_at_first()
    journal = switch.journal
    for effect in switch.step(Observed("", 1, 5050, "boot"), 50.0):
        journal = effect.journal
    switch = VersionSwitch(journal)
    switch.step(Started(), 0.0)
    assert switch.step(Observed("", 1, 5070, "boot"), 0.0) == [], "a start alone extends nothing on disk"
    assert SetSymlink("current", "1") in switch.step(Observed("", CRASHES_MAX, 5080), 10.0)
    assert may_give_up(journal, 5050 + 60 + OBSERVED_MORE_S), "the agent observes it anew, too"


def booted(journal, wall_s):
    switch = VersionSwitch(journal)
    switch.step(Started(), 0.0)
    switch.step(Observed("", 0, wall_s, f"boot at {wall_s}"), 0.0)
    return switch


@pytest.mark.parametrize("phase", [Phase.KEPT, Phase.REFUSED])
def test_a_machine_that_was_off_during_the_observation_still_goes_back(phase):
    switch = booted(replace(healthy_at_first().journal, phase=phase), 90_000)
    assert may_give_up(switch.journal, 90_030) == (phase is Phase.KEPT)
    assert SetSymlink("current", "1") in switch.step(Observed("", CRASHES_MAX, 90_030), 30.0)


def test_an_observation_of_a_day_ends_in_a_shop_that_is_open_for_ten_hours():
    journal = replace(healthy_at_first().journal, observe_s=86_400, left_s=86_400)
    for day in range(1, 5):
        switch = booted(journal, day * 100_000)
        assert switch.is_observing == may_give_up(switch.journal, day * 100_000) == (day <= 3)
        for now in range(0, 36_001, 600):
            for effect in switch.step(Observed("", 0, day * 100_000 + now), now):
                journal = effect.journal
