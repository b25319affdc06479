"""The installer on a real disk: unpacked, switched, watched, taken back."""

import os
import shutil
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from unittest.mock import Mock

import pytest
from releases import Releases, package, release

from agent.config.read import parse
from agent.config.settings import SiteSettings
from agent.drivers.system import keystore
from agent.drivers.system.installer_files import HEALTH, ORDER, OrderFiles, folder_of_orders, read_journal
from agent.installer import installer
from agent.installer.installer import Installer
from agent.installer.version_folders import VersionFolders
from agent.logic.upgrades.release_rollout import release_id
from agent.logic.upgrades.version_switch import StoreJournal, VersionSwitch
from agent.wire.catalog_documents import Release, Rollout
from agent.wire.installer_messages import ORDER_S_MAX, Journal, Phase


class Impatient(VersionSwitch):
    """For it, half a minute passes with each event."""

    def __init__(self, journal):
        super().__init__(journal, healthy_s_max=60.0)
        self._clock = count(step=30.0)

    def step(self, event, _now):
        return super().step(event, next(self._clock))


@dataclass
class Service:
    """In place of systemd: what runs, and whether it gets well."""

    root: Path
    agent: OrderFiles
    attempt: bytes = b""
    is_good: bool = True
    failure: str = ""
    ran: list[str] = field(default_factory=list)
    crashed: Iterator[int] = field(default_factory=lambda: iter(()))
    """What each look finds."""

    def restart(self) -> None:
        self.ran.append((self.root / "current/VERSION").read_text())
        if self.failure:
            (self.root.parent / "state/last_failure.json").write_text(self.failure)
            return
        self.agent.report_health(self.attempt, "" if self.is_good else "it hears 0 of 2 sites")

    def crashes(self) -> int:
        return next(self.crashed, 0)


@dataclass
class Machine:
    folder: Path
    signed: Releases
    settings: SiteSettings
    service: Service

    def run(self, order: object = None) -> Phase:
        if order is not None:
            self.service.agent.order(order)
        Installer(self.settings, self.folder / "opt", self.folder / "identity/root.pem", self.service, Impatient).run()
        return self.journal().phase

    def upgrade(self, version: str, data: bytes | None = None, **changes: object) -> tuple[Release, Phase]:
        content = package(version) if data is None else data
        one, manifest = release(version, content, **changes)
        blobs = self.settings.blobs_dir / "data"
        blobs.mkdir(parents=True, exist_ok=True)
        (blobs / one.builds[0].manifest.hex()).write_bytes(content)
        self.service.attempt = release_id(one)
        return one, self.run(self.signed.order(one, manifest))

    def journal(self) -> Journal:
        return read_journal(self.folder / "opt/versions/1.0.0")

    def install_by_hand(self, version: str) -> None:
        """What ``packaging/debian/postinst`` does with the versions."""
        versions = self.folder / "opt/versions"
        (versions / version).mkdir(exist_ok=True)
        (versions / version / "VERSION").write_text(version)
        (self.folder / "opt/current").unlink()
        (self.folder / "opt/current").symlink_to(f"versions/{version}")
        for path in versions.iterdir():
            if path.name != version:
                shutil.rmtree(path)

    def present(self) -> str:
        return str((self.folder / "opt/current").readlink())


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    monkeypatch.setattr(installer, "LOOK_S", 0.01)
    root = tmp_path / "opt"
    (root / "versions/1.0.0").mkdir(parents=True)
    (root / "versions/1.0.0/VERSION").write_text("1.0.0")
    (root / "current").symlink_to("versions/1.0.0")
    state = tmp_path / "state"
    (state / "run").mkdir(parents=True)
    settings = parse(f'[site]\nstate_dir = "{state}"\n[upgrades]\nneeds_consent = false\n')
    agent = OrderFiles(settings.runtime_dir)
    return Machine(tmp_path, Releases(tmp_path), settings, Service(root, agent))


def test_a_good_version_stays_and_the_one_before_it_is_kept(machine: Machine) -> None:
    assert machine.upgrade("1.1.0")[1] is Phase.KEPT
    assert machine.upgrade("1.2.0")[1] is Phase.KEPT
    assert machine.present() == "versions/1.2.0"
    versions = machine.folder / "opt/versions"
    assert {path.name for path in versions.iterdir()} == {"1.1.0", "1.2.0"}
    assert (versions / "1.2.0/bin/atoll").stat().st_mode & 0o777 == 0o755
    assert str((machine.folder / "opt/proven").readlink()) == "current"


def test_what_a_killed_installer_has_left_does_no_harm(machine: Machine) -> None:
    root = machine.folder / "opt"
    for name in ("versions/.new/bin", "versions/1.1.0"):
        (root / name).mkdir(parents=True)
        (root / name / "VERSION").write_text("half of it")
    for name in (".package", ".upgrade.journal.new", ".current.new"):
        (root / name).write_text("half of it")
    assert machine.upgrade("1.1.0")[1] is Phase.KEPT
    assert (root / "current/VERSION").read_text() == "1.1.0"
    assert sorted(path.name for path in root.iterdir()) == ["current", "proven", "upgrade.journal", "versions"]


def test_an_installer_that_was_killed_while_it_unpacked_goes_on(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(VersionFolders, "unpack", Mock(side_effect=KeyboardInterrupt))
        with pytest.raises(KeyboardInterrupt):
            machine.upgrade("1.1.0")
    assert machine.present() == "versions/1.0.0"
    assert machine.run() is Phase.KEPT
    assert machine.present() == "versions/1.1.0"
    orders = folder_of_orders(machine.settings.runtime_dir)
    assert [path.name for path in orders.iterdir()] == [HEALTH]


def test_an_order_ends_when_the_agent_no_longer_waits_for_it(machine: Machine) -> None:
    one, manifest = release("1.1.0", package("1.1.0"))
    machine.service.agent.order(machine.signed.order(one, manifest))
    order = folder_of_orders(machine.settings.runtime_dir) / ORDER
    os.utime(order, (1, order.stat().st_mtime - ORDER_S_MAX - 1))
    assert machine.run() is Phase.NONE
    assert list(order.parent.iterdir()) == []


def test_the_name_of_the_site_comes_from_the_certificate_of_its_key(machine: Machine) -> None:
    machine.settings.identity_dir.symlink_to(machine.folder / "identity")
    assert machine.upgrade("1.1.0", sites=("one",))[1] is Phase.KEPT
    assert machine.upgrade("1.2.0", sites=("two",))[1] is Phase.REFUSED
    assert "not signed for one" in machine.journal().reason
    # The certificate of another site, whose key is not here.
    keystore.make_admin(machine.folder / "other.key")
    (machine.folder / "other.key").replace(machine.folder / "identity/site.key")
    assert machine.upgrade("1.3.0", sites=("one",))[1] is Phase.REFUSED


def test_a_version_that_does_not_get_well_is_taken_back(machine: Machine) -> None:
    machine.service.is_good = False
    one, phase = machine.upgrade("1.1.0")
    journal = machine.journal()
    assert (phase, journal.attempt) == (Phase.RETURNED, release_id(one))
    assert "s: it hears 0 of 2 sites" in journal.reason
    assert machine.service.ran == ["1.1.0", "1.0.0"]
    assert machine.present() == "versions/1.0.0"
    assert machine.run() is Phase.RETURNED


@pytest.mark.parametrize(
    ("failure", "told"), [('{"at": 1, "text": "no profiles"}', "s: no profiles"), ("[]", "not reported")]
)
def test_it_tells_why_the_agent_does_not_start(machine: Machine, failure: str, told: str) -> None:
    machine.service.failure = failure
    assert machine.upgrade("1.1.0")[1] is Phase.RETURNED
    assert machine.journal().reason.endswith(told)


def test_a_version_that_crashes_while_it_is_observed_is_taken_back(machine: Machine) -> None:
    machine.service.crashed = iter((0, 0, 1, 2, 3))
    assert machine.upgrade("1.1.0")[1] is Phase.RETURNED
    assert machine.service.ran == ["1.1.0", "1.0.0"]


def test_an_order_does_not_wait_for_the_end_of_an_observation(machine: Machine) -> None:
    def ordering() -> Iterator[int]:
        yield 0
        (folder_of_orders(machine.settings.runtime_dir) / ORDER).touch()
        yield 0
        pytest.fail("it looks again")

    machine.service.crashed = ordering()
    assert machine.upgrade("1.1.0")[1] is Phase.KEPT


def test_a_refused_order_does_not_end_the_observation_of_the_present_version(machine: Machine) -> None:
    def crashing() -> Iterator[int]:
        yield 0
        machine.service.agent.order(machine.signed.order(*release("0.9.0")))
        yield from (0, 0, 3)

    machine.service.crashed = crashing()
    machine.upgrade("1.1.0", rollout=Rollout(attempt=1, observe_s=3600.0))
    assert machine.run() is Phase.RETURNED
    assert machine.present() == "versions/1.0.0"


def test_an_order_to_give_a_version_up_may_come_twice(machine: Machine) -> None:
    """It does if the installer is killed. The former version opens a newer database only after RETURNED."""
    one, _ = machine.upgrade("1.1.0")
    order = machine.signed.order(one, failure="too slow")
    assert [machine.run(order), machine.run(order)] == [Phase.RETURNED] * 2
    assert machine.journal().reason == "too slow"


def consenting(machine: Machine, consent: str) -> None:
    machine.settings = parse(f'[site]\nstate_dir = "{machine.settings.state_dir}"\n[upgrades]\nconsent = "{consent}"')


def test_by_default_a_site_takes_only_the_package_that_its_file_names(machine: Machine) -> None:
    good, attempts = package("1.1.0"), (Rollout(attempt=attempt, waves=()) for attempt in count(1))
    digest = release("1.1.0", good)[0].builds[0].manifest.hex()
    consenting(machine, "")
    assert machine.upgrade("1.1.0", good, rollout=next(attempts))[1] is Phase.REFUSED
    assert f'consent = "1.1.0:{digest}"' in machine.journal().reason
    consenting(machine, f"1.1.0:{digest}")
    for version, content in (("1.1.0", package("another program")), ("9.0.0", good)):
        assert machine.upgrade(version, content, rollout=next(attempts))[1] is Phase.REFUSED
    assert (machine.service.ran, machine.present()) == ([], "versions/1.0.0")
    assert machine.upgrade("1.1.0", good, rollout=next(attempts))[1] is Phase.KEPT
    for consent, phase in ((f"1.1.0:{digest}", Phase.REFUSED), ("1.1.0:back", Phase.RETURNED)):
        consenting(machine, consent)
        back, _ = release("1.1.0", is_withdrawn=True, rollout=next(attempts))
        assert machine.run(machine.signed.order(back)) is phase


def test_a_version_that_fails_goes_back_without_consent(machine: Machine) -> None:
    one, _ = machine.upgrade("1.1.0")
    consenting(machine, "")
    assert machine.run(machine.signed.order(one, failure="too slow")) is Phase.RETURNED


def test_the_agent_may_send_it_back_and_an_admin_too(machine: Machine) -> None:
    one, _ = machine.upgrade("1.1.0")
    assert machine.run(machine.signed.order(one, failure="too slow")) is Phase.RETURNED
    assert machine.present() == "versions/1.0.0"
    machine.upgrade("1.2.0")
    back, _ = release("1.2.0", is_withdrawn=True)
    assert machine.run(machine.signed.order(back)) is Phase.RETURNED
    assert machine.present() == "versions/1.0.0"


@pytest.mark.parametrize("failure", ["", "too slow"])
def test_a_version_that_a_package_has_removed_does_not_come_back(machine: Machine, failure: str) -> None:
    one, _ = machine.upgrade("1.1.0")
    machine.install_by_hand("1.1.0")
    back = one if failure else release("1.1.0", is_withdrawn=True)[0]
    assert machine.run(machine.signed.order(back, failure=failure)) is Phase.REFUSED
    assert (machine.folder / "opt/current/VERSION").read_text() == "1.1.0"
    assert machine.service.ran == ["1.1.0"]


@pytest.mark.parametrize("phase", [Phase.SWITCHING, Phase.TRYING, Phase.RETURNING])
@pytest.mark.parametrize("version", ["1.0.0", "1.1.0", "1.2.0"])
def test_a_package_installed_by_hand_ends_what_was_under_way(machine: Machine, phase: Phase, version: str) -> None:
    journal = Journal(b"attempt", phase, "1.1.0", "1.0.0", signed_ms=7, removed=(bytes(32),))
    VersionFolders(machine.folder / "opt").store(StoreJournal(journal))
    machine.install_by_hand(version)
    assert machine.run() is (Phase.RETURNED if version == "1.0.0" else Phase.NONE)
    assert (machine.folder / "opt/current/VERSION").read_text() == version
    assert not machine.service.ran
    # No older signature counts now either.
    assert (machine.journal().signed_ms, machine.journal().removed) == (7, (bytes(32),))


def test_a_package_that_was_changed_on_the_disk_is_refused(machine: Machine) -> None:
    one, manifest = release("1.1.0", package("1.1.0"))
    blob = machine.settings.blobs_dir / "data" / one.builds[0].manifest.hex()
    blob.parent.mkdir(parents=True)
    blob.write_bytes(package("1.1.0", b"#!/bin/other"))
    assert machine.run(machine.signed.order(one, manifest)) is Phase.REFUSED
    assert "not the one that was signed" in machine.journal().reason
    other = machine.folder / "other"
    other.write_bytes(package("1.1.0"))
    blob.unlink()
    blob.symlink_to(other)
    one, manifest = release("1.1.0", package("1.1.0"))
    assert machine.run(machine.signed.order(one, manifest)) is Phase.REFUSED
    assert machine.present() == "versions/1.0.0"
    assert not machine.service.ran


def test_what_the_agent_leaves_there_neither_blocks_nor_harms(machine: Machine) -> None:
    orders = folder_of_orders(machine.settings.runtime_dir)
    orders.mkdir()
    other = machine.folder / "other"
    other.write_text("not an order")
    for make in (os.mkfifo, lambda path: path.symlink_to(other), lambda path: path.write_bytes(b"junk"), Path.touch):
        make(orders / ORDER)
        done = threading.Thread(target=machine.run)
        done.start()
        done.join(10)
        assert not done.is_alive()
        # systemd would start the installer again as long as it is there.
        assert not os.path.lexists(orders / ORDER)
    (orders / HEALTH).mkdir()
    assert machine.present() == "versions/1.0.0"


def test_without_the_root_certificate_it_says_how_to_get_it(machine: Machine) -> None:
    (machine.folder / "identity/root.pem").unlink()
    assert machine.upgrade("1.1.0")[1] is Phase.REFUSED
    assert "as root: cp " in machine.journal().reason
