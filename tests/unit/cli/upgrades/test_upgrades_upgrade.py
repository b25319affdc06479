"""``atoll upgrade``: what is signed, and what the status tells."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.cli.parser import parse
from agent.cli.upgrades import verified_release_lookup
from agent.config import read
from agent.daemon.api.http_server import AdminServer
from agent.daemon.storage.catalog_listing import AdminCatalog
from agent.daemon.trust.log_commands import AdminTrust
from agent.daemon.upgrades.status import AdminUpgrade
from agent.drivers.system import keystore
from agent.foundation.errors import ConfigError
from agent.logic.catalog.catalog import Catalog
from agent.logic.identity.document_signing import sign_document
from agent.wire.catalog_documents import Build, Document, Release, Rollout, Stamp
from agent.wire.installer_messages import Journal
from tests.unit.cli.debian_packages import package
from tests.unit.daemon.fake_admin_routes import basic_routes

if TYPE_CHECKING:
    from conftest import Atoll, CannedSite, LoopThread, Outcome

    from tests.unit.cli.fake_trust import FakeTrust

Run = Callable[..., "Outcome"]
KNOWN = Release("release", "atoll", "1.1.0", (Build("x86_64", b"m" * 32, 9),), (), Rollout(attempt=5, waves=(10.0,)))


def status(**changes: Any) -> dict[str, Any]:
    site = {"name": "berlin", "presence": "this site", "stage": "trying", "is_up": False, "gate": ""}
    other = {**site, "name": "paris", "presence": "alive", "stage": "waiting"}
    release = {
        "version": "1.1.0",
        "is_withdrawn": False,
        "is_paused": False,
        "is_stopped": False,
        "waves_percent": [10.0],
        "observe_s": 60.0,
        "waves": [[site], [other]],
        "here": {"stage": "trying", "reason": "", "waiting": ""},
    }
    return {"version": "1.0.0", "release": {**release, **changes}}


class Signed:
    """The catalog of a site, which may return what no admin has signed."""

    def __init__(self, key: Ed25519PrivateKey) -> None:
        self.key, self.document = key, sign_document(key, Stamp(1, 0), KNOWN)

    def documents(self, kind: str, name: str) -> list[dict[str, Any]]:
        catalog = Catalog()
        catalog.merge(self.document, KNOWN)
        return AdminCatalog(catalog, SimpleNamespace()).documents(kind, name)  # type: ignore[arg-type]

    async def history(self, key: object) -> list[dict[str, Any]]:
        raise NotImplementedError


@pytest.fixture
def signed(founded: Path) -> Signed:
    return Signed(keystore.load_admin(founded.parent / "state/identity/admin.key"))


@pytest.fixture
def run(
    bare: "Atoll",
    canned: "CannedSite",
    founded: Path,
    admin_of: Callable[[Path], None],
    signed: Signed,
    fake_trust: "FakeTrust",
    loop_thread: "LoopThread",
    tmp_path: Path,
) -> Iterator[Run]:
    admin_of(founded)
    canned.upgrade_row = status()
    more = (*AdminCatalog.routes(signed), *AdminTrust.routes(fake_trust), *AdminUpgrade.routes(canned))
    path = tmp_path / "site.sock"
    server = loop_thread.run(AdminServer.start(path, [*basic_routes(canned), *more]))
    yield lambda *words: bare("--socket", path, *words, "--config", founded)
    loop_thread.run(server.close())


def submitted(canned: "CannedSite") -> Release:
    (body,) = canned.bodies
    assert isinstance(body, Release)
    return body


def test_packages_for_two_types_of_machines_become_one_release(run: Run, canned: "CannedSite", tmp_path: Path) -> None:
    files = [package(tmp_path / machine, "1.2.0", machine) for machine in ("amd64", "arm64")]
    found = run("upgrade", *files, "--all", "--waves", "10,50", "--observe", "30s")
    assert found.code == 0, found.err
    release = submitted(canned)
    assert (release.version, release.sites, release.is_withdrawn) == ("1.2.0", (), False)
    assert [build.machine for build in release.builds] == ["x86_64", "aarch64"]
    assert (release.rollout.waves, release.rollout.observe_s) == ((10.0, 50.0), 30.0)
    assert "is signed for all sites" in found.out


def test_the_digest_of_a_package_is_the_consent_to_what_an_admin_signs_for_it(
    run: Run, bare: "Atoll", canned: "CannedSite", tmp_path: Path
) -> None:
    file = package(tmp_path / "deb", "1.2.0", "amd64")
    line = bare("upgrade", "digest", file).out
    assert run("upgrade", file, "--all").code == 0
    only = read.parse(f"[upgrades]\n{line}").upgrades.only
    assert only == f"1.2.0:{submitted(canned).builds[0].manifest.hex()}"
    assert "takes one file" in bare("upgrade", "digest").err
    for text in (f"[upgrades]\nneeds_consent = false\n{line}", '[upgrades]\nconsent = "1.2.0"'):
        with pytest.raises(ConfigError, match=r"upgrades\.consent"):
            read.parse(text)


def test_a_person_is_told_what_takes_long(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    assert "compressing" in run("upgrade", package(tmp_path / "a.deb", "1.2.0")).err


def test_without_sites_it_is_for_this_one(run: Run, canned: "CannedSite", tmp_path: Path) -> None:
    assert run("upgrade", package(tmp_path / "a.deb", "1.2.0")).code == 0
    assert submitted(canned).sites == ("berlin",)


def test_packages_of_two_versions_do_not_belong_together(run: Run, tmp_path: Path) -> None:
    files = [package(tmp_path / version, version, "amd64") for version in ("1.2.0", "1.3.0")]
    assert "do not belong together" in run("upgrade", *files).err


@pytest.mark.parametrize(
    ("words", "told"),
    [
        ("NEW --sites berlin,prais", "no site is called 'prais'"),
        ("OLD --all", "`atoll upgrade back`"),
        ("back --sites berlin", "at all of its sites"),
        ("back berlin", "at all of its sites"),
        ("stauts", "one of status, pause"),
    ],
)
def test_a_mistake_signs_nothing(run: Run, canned: "CannedSite", tmp_path: Path, words: str, told: str) -> None:
    files = {"NEW": package(tmp_path / "a.deb", "1.2.0"), "OLD": package(tmp_path / "b.deb", "0.0.9")}
    assert told in run("upgrade", *(files.get(word, word) for word in words.split())).err
    assert canned.bodies == []


def test_the_status_shows_who_restarts(run: Run, canned: "CannedSite") -> None:
    found = run("upgrade", "status").out
    assert "this site runs Atoll 1.0.0" in found
    assert "restarting" in found
    canned.upgrade_row = status(is_stopped=True)
    assert "atoll upgrade resume --again" in run("upgrade", "status").out
    canned.upgrade_row = {"version": "1.0.0", "release": None}
    assert "no upgrade" in run("upgrade", "status").out


@pytest.mark.parametrize(
    ("words", "is_paused", "is_withdrawn", "is_new"),
    [
        (["pause"], True, False, False),
        (["resume"], False, False, False),
        (["resume", "--again"], False, False, True),
        (["back"], False, True, True),
    ],
)
def test_pause_resume_and_back(
    run: Run, canned: "CannedSite", words: list[str], *, is_paused: bool, is_withdrawn: bool, is_new: bool
) -> None:
    assert run("upgrade", *words).code == 0
    found = submitted(canned)
    assert (found.rollout.is_paused, found.is_withdrawn) == (is_paused, is_withdrawn)
    assert (found.rollout.attempt != KNOWN.rollout.attempt) is is_new
    assert replace(found, rollout=KNOWN.rollout, is_withdrawn=False) == KNOWN


def test_the_way_back_is_not_called_an_upgrade(run: Run, canned: "CannedSite", signed: Signed) -> None:
    signed.document = sign_document(signed.key, Stamp(1, 0), replace(KNOWN, is_withdrawn=True))
    told = run("upgrade", "resume", "--again").out
    assert "the rollback from 1.1.0 starts again" in told
    assert "to install 1.1.0 after all: atoll upgrade FILE" in told
    canned.upgrade_row = status(is_stopped=True, is_withdrawn=True)
    assert "the rollback from 1.1.0 has failed" in run("upgrade", "resume").err


@pytest.mark.parametrize("words", [["pause"], ["resume"], ["resume", "--again"], ["back"]])
def test_what_no_admin_has_signed_is_not_signed_again(
    run: Run, canned: "CannedSite", signed: Signed, words: list[str]
) -> None:
    good = signed.document
    other = replace(KNOWN, builds=(Build("x86_64", b"x" * 32, 9),))
    forged = sign_document(Ed25519PrivateKey.generate(), Stamp(1, 0), other)
    for document in (forged, Document(good.stamp, good.author, forged.body, good.signature)):
        signed.document = document
        found = run("upgrade", *words)
        assert found.code != 0
        assert "no admin of this cluster has signed" in found.err
    assert canned.bodies == []


def test_an_upgrade_that_a_newer_one_has_replaced_is_not_signed_again(
    run: Run, canned: "CannedSite", monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(verified_release_lookup, "read_journal", lambda _: Journal(signed_ms=2))
    assert "which is not the newest" in run("upgrade", "resume").err
    assert canned.bodies == []


def test_the_root_certificate_beside_the_settings_counts(
    run: Run, canned: "CannedSite", founded: Path, tmp_path: Path
) -> None:
    other = keystore.found_cluster(
        tmp_path / "other",
        name="one",
        region="r",
        tier="edge",
        jurisdiction="DE",
        roles=(),
        passphrase="correct horse battery",
        now=datetime.now(UTC),
    )
    path = founded.with_name("root.pem")
    path.write_bytes((other.admin_key.parent / "root.pem").read_bytes())
    try:
        assert "no admin of this cluster has signed" in run("upgrade", "pause").err
    finally:
        path.unlink()
    assert canned.bodies == []


def test_a_failed_upgrade_goes_on_only_when_told(run: Run, canned: "CannedSite") -> None:
    canned.upgrade_row = status(is_stopped=True)
    assert "has failed" in run("upgrade", "resume").err


@pytest.mark.parametrize("waves", ["", "50,10", "0", "101", "a", "1,2,3,4,5,6,7,8,9"])
def test_waves_are_ascending_percentages(waves: str) -> None:
    with pytest.raises(SystemExit):
        parse(["upgrade", "x", "--waves", waves])
