"""An upgrade of six sites with their installers, in virtual time: one restarts after the other, and none is lost."""

import time
from dataclasses import dataclass, field, replace
from random import Random

import pytest

from agent.daemon.upgrades.status import AdminUpgrade
from agent.foundation.ids import Digest
from agent.logic.catalog.rollout import in_order
from agent.logic.catalog.rollout_checks import BOUNDS_S, RequestCounts
from agent.logic.membership.events import LocalChanged
from agent.logic.site.restored_state import Program
from agent.logic.site.site_events_and_effects import (
    DrainRequested,
    InstallerReported,
    LeaveRequested,
    LoadMeasured,
    OrderInstaller,
    Reconfigured,
    ReportHealth,
)
from agent.logic.site.transfer_hours import TransferHours
from agent.logic.site.upgrade import ANNOUNCED_S
from agent.logic.upgrades.maintenance_windows import MaintenanceWindows
from agent.logic.upgrades.release_rollout import release_id, withdrawn
from agent.logic.upgrades.version_switch import (
    Observed,
    Restart,
    RollbackOrdered,
    SetSymlink,
    Started,
    StoreJournal,
    SwitchEffect,
    Unpacked,
    VersionSwitch,
)
from agent.wire.catalog_documents import Build, Release, Rollout
from agent.wire.documents.kinds import BODIES
from agent.wire.gateway_control_messages import model_key
from agent.wire.installer_messages import Journal, Phase
from tests.effort import portion
from tests.unit.logic.site.sites_of_one_cluster import Node, World, deployment, model, remembered

pytestmark = pytest.mark.slow

PACKAGE = Digest(b"p" * 32)
START_S = 3.0
"""How long a site takes to start."""
STEP_S = 0.5
QUIET_S = 5.0
"""Longer than a release takes to reach all sites, and a failed site to order its former version."""
KEY = model_key("m", "1")


def release(version: str = "2.0", attempt: int = 1, **changes: object) -> Release:
    terms = Rollout(attempt=attempt, waves=(10.0, 50.0), observe_s=5.0, p99_ratio_max=2.0)
    found = Release("release", "atoll", version, (Build("m1", PACKAGE, 10),), (), terms)
    return replace(found, **changes)  # type: ignore[arg-type]


@dataclass
class Machine:
    """One machine: its versions, its installer, and the site while it runs."""

    node: Node
    version: str = "1.0"
    journal: Journal = Journal()  # noqa: RUF009 - immutable
    switch: VersionSwitch = field(default_factory=lambda: VersionSwitch(Journal()))
    back_at: float = 0.0
    health: str = "it has not reported"
    told: Journal | None = None
    seen: int = 0
    """Effects of the node that were carried out."""


class Fleet:
    """Six sites that serve one model."""

    def __init__(self, broken: tuple[str, ...] = ()) -> None:
        self.world, self.broken = World(), broken
        self.machines = [Machine(self.world.add(program=Program("1.0", "m1", ""))) for _ in range(6)]
        self.slow: set[str] = set()
        self.is_installing = True
        self.serving: list[int] = []
        self.restarts: list[tuple[float, str]] = []
        for machine in self.machines[1:]:
            self.world.meet(machine.node, self.machines[0].node)
        self.world.run(3)
        for machine in self.machines:
            machine.node.site.held.add(model().manifest)
        self.submit(model(), deployment())
        self.machines[0].node.site.held.add(PACKAGE)
        self.run(4)

    def submit(self, *bodies: object) -> None:
        node = next(machine.node for machine in self.machines if not machine.back_at)
        assert not any(self.world.submit(node, *bodies))  # type: ignore[arg-type]

    def run(self, seconds: float) -> None:
        until = self.world.now + seconds
        while self.world.now < until:
            self.world.run(STEP_S)
            for machine in self.machines:
                self._look(machine)
            up = [other.node for other in self.machines if not other.back_at]
            self.serving.append(sum(node.stage() == "ready" for node in up))

    def finish(self, seconds_max: float) -> None:
        """Run until the upgrade has been over at every site for ``QUIET_S``, or for ``seconds_max``."""
        until, busy_at = self.world.now + seconds_max, self.world.now
        while self.world.now < min(until, busy_at + QUIET_S):
            self.run(STEP_S)
            is_installing = any(machine.back_at or not machine.journal.is_settled for machine in self.machines)
            if is_installing or self.stages() & {"WAITING", "TRYING", "PASSED"}:
                busy_at = self.world.now

    def crash(self, machine: Machine) -> None:
        """The power of the machine goes, and comes back."""
        self.world.down.add(machine.node.site.me)
        machine.back_at = self.world.now + START_S

    def versions(self) -> list[str]:
        return [machine.version for machine in self.machines]

    def stages(self) -> set[str]:
        parts = [machine.node.site.upgrade.part for machine in self.machines]
        return {part.state.stage.name for part in parts if part is not None}

    def _look(self, machine: Machine) -> None:
        now = self.world.now
        if machine.back_at:
            if now >= machine.back_at:
                self._start(machine)
            return
        if now % 1 < STEP_S:  # once a second
            self._measure(machine)
        if machine.told != machine.journal:
            machine.told = machine.journal
            self.world.feed(machine.node, InstallerReported(machine.journal))
        news = machine.node.others[machine.seen :]
        machine.seen = len(machine.node.others)
        for effect in news:
            if isinstance(effect, ReportHealth) and effect.attempt == machine.journal.attempt:
                machine.health = effect.why
            elif isinstance(effect, OrderInstaller) and machine.journal.is_settled:
                self._order(machine, effect)
        if not machine.journal.is_settled:
            seen = Observed(machine.health, 0, int(now))
            self._carry_out(machine, machine.switch.step(seen, now))

    def _measure(self, machine: Machine) -> None:
        times = [0] * (len(BOUNDS_S) + 1)
        times[40 if machine.version in self.slow else 5] = count = int(100 * self.world.now)
        self.world.feed(machine.node, LoadMeasured(0.1, {}, {KEY: RequestCounts(count, 0, tuple(times))}))

    def _order(self, machine: Machine, effect: OrderInstaller) -> None:
        if not self.is_installing:
            return
        body: Release = BODIES.unpack(effect.document.body)
        attempt, ms = release_id(body), effect.document.stamp.wall_ms
        if effect.failure or body.is_withdrawn:
            event: RollbackOrdered | Unpacked = RollbackOrdered(attempt, ms, effect.failure)
        else:
            event = Unpacked(attempt, body.version, machine.version, ms, body.rollout.observe_s)
        self._carry_out(machine, machine.switch.step(event, self.world.now))

    def _carry_out(self, machine: Machine, effects: "list[SwitchEffect] | tuple[SwitchEffect, ...]") -> None:
        for effect in effects:
            match effect:
                case StoreJournal(journal):
                    machine.journal = journal
                case SetSymlink("current", version):
                    machine.version = version
                case Restart():
                    self.restarts.append((self.world.now, machine.version))
                    self.world.feed(machine.node, LeaveRequested())
                    self.crash(machine)

    def _start(self, machine: Machine) -> None:
        if machine.version in self.broken and machine.journal.is_settled is False:
            machine.back_at = self.world.now + START_S  # it crashes at its start
            machine.switch.journal = machine.journal
            seen = Observed("it has not reported", 3, int(self.world.now))
            self._carry_out(machine, machine.switch.step(seen, self.world.now))
            return
        stored, again = remembered(machine.node), machine.node
        self.world.down.discard(again.site.me)
        machine.node = self.world.add(stored=stored, again=again, program=Program(machine.version, "m1", ""))
        if again.site.is_draining:  # as with drain --keep
            self.world.feed(machine.node, DrainRequested(is_draining=True))
        machine.node.persisted = again.persisted + machine.node.persisted
        machine.switch = VersionSwitch(machine.journal)
        machine.health, machine.told, machine.seen, machine.back_at = ("it has not reported", None, 0, 0.0)
        self._carry_out(machine, machine.switch.step(Started(), self.world.now))


def test_one_site_after_the_other_restarts_with_the_new_version() -> None:
    fleet = Fleet()
    fleet.submit(release())
    fleet.finish(90)
    assert fleet.versions() == ["2.0"] * 6
    assert fleet.stages() <= {"PASSED", "ENDED"}
    assert min(fleet.serving) == 5
    times = [at for at, _ in fleet.restarts]
    assert len(times) == 6
    assert times[1] - times[0] > 5.0, "the second wave waits until the first has observed it"


def test_an_upgrade_goes_on_after_a_drained_site_has_passed_its_first_wave() -> None:
    fleet = Fleet()
    nodes = {machine.node.site.me: machine.node for machine in fleet.machines}
    fleet.world.feed(nodes[in_order("2.0", nodes)[0]], DrainRequested(is_draining=True))
    fleet.submit(release())
    fleet.finish(90)
    assert fleet.versions() == ["2.0"] * 6
    (first_at, _), (second_at, _), *_ = fleet.restarts
    assert second_at - first_at > 5.0, "the second wave waits until the first has observed it"


def test_a_site_that_stops_reporting_its_upgrade_is_awaited_but_not_for_ever(monkeypatch) -> None:
    monkeypatch.setattr("agent.logic.site.upgrade.SILENT_S_MAX", 15.0)
    fleet = Fleet()
    fleet.submit(release(rollout=Rollout(attempt=1, waves=(10.0,), observe_s=ANNOUNCED_S + 5)))
    while not fleet.restarts:
        fleet.run(1)
    fleet.run(START_S + 5)
    (first,) = (machine.node for machine in fleet.machines if machine.version == "2.0")
    first.site.upgrade._announce = lambda _: None
    first.site.site_blobs.rollouts.release_trial = None
    first.site.upgrade._update_record(LocalChanged(trials=()), fleet.world.now)
    fleet.run(10)
    assert len(fleet.restarts) == 1, "the first record after a restart reports nothing, too"
    fleet.run(15)
    assert len(fleet.restarts) == 2, "one more site is the first wave now"


def test_the_way_back_has_not_failed_while_the_restart_is_still_to_come() -> None:
    fleet = Fleet()
    machine = fleet.machines[0]
    upgrade = machine.node.site.upgrade
    upgrade._program, fleet.is_installing = Program("2.0", "m1", ""), False
    machine.journal = Journal(b"before", Phase.KEPT, "2.0", "1.0")
    back = release(is_withdrawn=True, rollout=Rollout(attempt=2, waves=(100.0,), observe_s=1.0))
    fleet.submit(back)
    fleet.run(10)
    machine.journal = Journal(release_id(back), Phase.RETURNED, "2.0", "1.0")
    fleet.run(2)
    assert upgrade.part.state.stage.name == "TRYING"


def test_a_site_that_never_had_the_former_version_does_not_stop_the_way_back() -> None:
    fleet = Fleet()
    for machine in fleet.machines:
        machine.version, machine.node.site.upgrade._program = "2.0", Program("2.0", "m1", "")
    new, *others = fleet.machines  # it was installed with 2.0
    for machine in others:
        machine.journal = machine.switch.journal = Journal(b"before", Phase.KEPT, "2.0", "1.0")
    terms = Rollout(attempt=2, waves=(100.0,), observe_s=1.0)
    fleet.submit(release(is_withdrawn=True, rollout=terms))
    fleet.finish(45)
    assert fleet.versions() == ["2.0", *["1.0"] * 5]
    assert "install the package of the former version" in new.node.site.upgrade.part.why_waiting


def published_in_waves(fleet: Fleet) -> list[Machine]:
    """Publish a release for waves of one, one and four sites; returns the machines in the order of their turns."""
    one = release(rollout=Rollout(attempt=1, waves=(10.0, 30.0), observe_s=2.0))
    by_site = {machine.node.site.me: machine for machine in fleet.machines}
    fleet.submit(one)
    return [by_site[site] for site in in_order(one.version, by_site)]


def test_a_site_that_is_cut_off_and_restarts_does_not_take_itself_for_the_first_wave() -> None:
    fleet = Fleet()
    *others, last = published_in_waves(fleet)
    last.node.site.held.add(PACKAGE)
    fleet.run(1.5)
    for machine in others:
        fleet.crash(machine)
        machine.back_at = float("inf")
    fleet._start(last)
    last.node.site.held.add(PACKAGE)
    for _ in range(int(3 * ANNOUNCED_S)):
        fleet.run(STEP_S)
        assert not fleet.restarts


def test_a_site_that_was_away_catches_up_although_the_wave_before_it_is_gone() -> None:
    fleet = Fleet()
    _, second, late, *_ = published_in_waves(fleet)
    fleet.run(1.5)
    fleet.crash(late)
    late.back_at = float("inf")
    fleet.run(70)
    assert fleet.versions().count("2.0") == 5
    fleet.crash(second)
    second.back_at = float("inf")
    late.back_at = fleet.world.now + 20
    fleet.finish(80)
    assert late.version == "2.0", late.node.site.upgrade.part.why_waiting


def test_a_version_that_does_not_start_is_gone_from_its_site_and_reaches_no_other() -> None:
    fleet = Fleet(broken=("2.0",))
    fleet.submit(release())
    fleet.finish(60)
    assert fleet.versions() == ["1.0"] * 6
    assert fleet.stages() == {"FAILED", "STOPPED"}
    assert [version for _, version in fleet.restarts] == ["2.0", "1.0"]
    assert min(fleet.serving) == 5
    (failed,) = (machine for machine in fleet.machines if machine.node.site.upgrade.reasons())
    assert failed.node.site.upgrade.reasons() == [
        "the upgrade to 2.0 failed here: it crashed 3 times: it has not reported"
    ]
    told = {machine.node.site.upgrade.part.state.reason for machine in fleet.machines if machine is not failed}
    assert any("`atoll status " in reason for reason in told), told
    fleet.broken = ()
    fleet.submit(release("2.1"))
    fleet.finish(90)
    assert fleet.versions() == ["2.1"] * 6


def test_a_version_that_answers_more_slowly_is_given_up_by_its_first_site() -> None:
    fleet = Fleet()
    fleet.slow = {"2.0"}
    fleet.submit(release())
    fleet.finish(60)
    assert fleet.versions() == ["1.0"] * 6
    assert [version for _, version in fleet.restarts] == ["2.0", "1.0"]
    (reason,) = (text for machine in fleet.machines for text in machine.node.site.upgrade.reasons())
    assert "of the previous version" in reason


def test_it_stops_in_a_pause_and_an_admin_brings_the_former_version_back() -> None:
    fleet = Fleet()
    one = release()
    fleet.submit(one)
    fleet.run(12)
    assert sorted(fleet.versions()) == [*["1.0"] * 5, "2.0"]
    fleet.submit(replace(one, rollout=replace(one.rollout, is_paused=True)))
    fleet.run(30)
    assert fleet.versions().count("2.0") == 1
    fleet.submit(one)
    fleet.finish(60)
    assert fleet.versions() == ["2.0"] * 6
    terms = Rollout(attempt=2, waves=(100.0,), observe_s=1.0)
    fleet.submit(release(is_withdrawn=True, rollout=terms))
    fleet.finish(60)
    assert fleet.versions() == ["1.0"] * 6
    assert min(fleet.serving) == 5


@pytest.mark.parametrize("sites", [(), ("elsewhere",)])
def test_another_release_does_not_end_the_trial_of_the_present_one(sites: tuple[str, ...]) -> None:
    fleet = Fleet()
    fleet.submit(release())
    while not fleet.restarts:
        fleet.run(1)
    fleet.submit(release("3.0", sites=sites))
    fleet.finish(120)
    assert sorted(fleet.versions()) == ([*["1.0"] * 5, "2.0"] if sites else ["3.0"] * 6)
    assert "1.0" not in [version for _, version in fleet.restarts]


def test_a_site_on_a_paid_link_waits_for_the_night_unless_it_alone_is_named() -> None:
    fleet = Fleet()
    paid = fleet.machines[1]
    site, other = paid.node.site, fleet.machines[2].node.site
    site.upgrade._transfers = TransferHours("22:00-06:00", lambda _: 12 * 3600)
    names = tuple(member.identity.claims.name for member in (site, other))
    terms = Rollout(attempt=1, waves=(100.0,), observe_s=1.0)
    fleet.submit(release(sites=names, rollout=terms))
    fleet.run(10)
    assert "22:00-06:00" in site.upgrade.part.why_waiting
    assert site.upgrade.missing_package(fleet.world.now)[1:] == (Build("m1", PACKAGE, 10), True)
    fleet.submit(release("2.1", sites=names[:1], rollout=terms))
    fleet.run(15)
    assert paid.version == "2.1"


def test_the_status_shows_every_site_as_it_is_now_also_where_none_is_upgraded() -> None:
    fleet = Fleet()
    names = tuple(other.node.site.identity.claims.name for other in fleet.machines[1:3])
    fleet.submit(release(sites=names, rollout=Rollout(attempt=1, waves=(100.0,), observe_s=1.0)))
    fleet.finish(40)
    for machine in fleet.machines[:3]:
        (wave,) = AdminUpgrade(machine.node.site).upgrade()["release"]["waves"]
        assert {row["name"]: row["stage"] for row in wave} == dict.fromkeys(names, "ended")


def test_sites_that_cannot_take_it_are_left_out() -> None:
    fleet = Fleet()
    by_hand, newer, other, old, *_ = fleet.machines
    by_hand.node.site.upgrade._program = Program("1.0", "m1", "by hand")
    newer.node.site.upgrade._program = Program("3.0", "m1", "")
    other.node.site.upgrade._program = Program("1.0", "m2", "")
    old.node.site.upgrade.schedule_check = lambda _: None  # it does not know of releases
    fleet.submit(release())
    fleet.finish(120)
    assert fleet.versions() == ["1.0"] * 4 + ["2.0"] * 2
    parts = [machine.node.site.upgrade.part for machine in (by_hand, newer, other)]
    assert [part.why_waiting for part in parts] == [
        "by hand",
        "it has version 3.0, which is newer",
        "there is no package for m2",
    ]


@pytest.mark.parametrize("seed", range(portion(10)))
def test_whatever_is_switched_off_meanwhile_the_fleet_gets_there(seed: int) -> None:
    fleet, rng = Fleet(), Random(seed)
    fleet.submit(release())
    for _ in range(5):
        fleet.run(rng.uniform(1, 12))
        machine = rng.choice(fleet.machines)
        if not machine.back_at:
            fleet.crash(machine)
    fleet.finish(200)
    assert fleet.versions() == ["2.0"] * 6
    assert fleet.stages() <= {"PASSED", "ENDED"}


@pytest.mark.parametrize("place", [0, 1, 3])
def test_a_site_that_never_takes_its_turn_is_overtaken_and_named(place: int) -> None:
    fleet, wanted = Fleet(), release()
    order = in_order("2.0", [member.node.site.me for member in fleet.machines])
    slow = next(member for member in fleet.machines if member.node.site.me == order[place])
    slow.node.site.upgrade._why_held_back = lambda *_: "it fetches the package"
    for machine in fleet.machines:
        machine.node.site.held.add(PACKAGE)
    fleet.submit(replace(wanted, rollout=replace(wanted.rollout, patience_s=20.0)))
    fleet.run(150)
    assert [member for member in fleet.machines if member.version == "1.0"] == [slow]
    assert min(fleet.serving[10:]) >= 5, "one restarts at a time"
    other = next(member for member in fleet.machines if member is not slow)
    assert AdminUpgrade(other.node.site).upgrade()["release"]["late"] == [slow.node.site.identity.claims.name]


def test_a_site_that_waits_for_consent_holds_up_no_wave_and_follows_once_it_has_it() -> None:
    fleet = Fleet()
    by_id = {machine.node.site.me: machine for machine in fleet.machines}
    first = by_id[in_order("2.0", by_id)[0]]

    def allow(only: str) -> None:
        settings = replace(first.node.site.settings, only_upgrade=only)
        fleet.world.feed(first.node, Reconfigured(settings))

    allow("")
    fleet.submit(release())
    fleet.finish(90)
    assert (first.version, fleet.versions().count("2.0")) == ("1.0", 5)
    consent = f"2.0:{PACKAGE.hex()}"
    assert consent in AdminUpgrade(first.node.site).upgrade()["release"]["here"]["waiting"]
    allow(consent)
    fleet.finish(60)
    assert fleet.versions() == ["2.0"] * 6


def test_a_site_fetches_the_package_and_waits_for_its_window_unless_it_is_urgent_or_goes_back() -> None:
    fleet = Fleet()
    shop = fleet.machines[1]

    def close_window() -> None:
        site = shop.node.site
        window = time.strftime("%H:00-%H:30", time.gmtime(site.wall_s(fleet.world.now) + 7200))
        settings = replace(site.settings, maintenance=MaintenanceWindows((window,), "UTC"))
        fleet.world.feed(shop.node, Reconfigured(settings))

    close_window()
    fleet.submit(release())
    fleet.run(80)
    shown = AdminUpgrade(fleet.machines[0].node.site).upgrade()["release"]
    row = shown["waves"][-1][-1]
    assert (fleet.stages(), fleet.versions().count("2.0"), shown["late"]) == ({"ENDED", "WAITING"}, 5, [])
    assert (row["stage"], row["window_at"] % 3600, PACKAGE in shop.node.site.held) == ("waiting", 0, True)
    fleet.submit(release(rollout=replace(release().rollout, is_urgent=True)))
    fleet.finish(80)
    assert shop.version == "2.0"
    close_window()
    fleet.submit(withdrawn(release(), 2))
    fleet.finish(120)
    assert set(fleet.versions()) == {"1.0"}
