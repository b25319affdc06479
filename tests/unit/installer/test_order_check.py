"""Root does what an admin has signed, once, and nothing that only the agent's user wants."""

from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from releases import PASSPHRASE, Releases, package, release

from agent.drivers.system import keystore
from agent.foundation.errors import AtollError, Corruption, Refused
from agent.installer.order_check import Package, check_order, remember_removed
from agent.logic.identity.trust_log import TrustLog
from agent.logic.identity.trust_log_entries import RemoveAdmin
from agent.logic.identity.trust_log_signing import sign_entry
from agent.logic.upgrades.release_rollout import release_id
from agent.logic.upgrades.version_switch import RollbackOrdered, Unpacked, VersionSwitch
from agent.wire.catalog_documents import Scope
from agent.wire.installer_messages import REMOVED_MAX, InstallerOrder, Journal, Phase
from agent.wire.messagepack_codec import pack, unpack

MACHINE = release("1")[0].builds[0].machine


@pytest.fixture(scope="module")
def signed(tmp_path_factory: pytest.TempPathFactory) -> Releases:
    return Releases(tmp_path_factory.mktemp("cluster"))


def check(signed: Releases, order: InstallerOrder, journal: Journal | None = None, **more: Any) -> Any:
    given = {"root": signed.root, "site": "one", "present": "1.1.0", "machine": MACHINE, "wall_s": 5000.0}
    return check_order(order, journal=journal or Journal(), **{**given, **more})


def test_a_newer_version_signed_by_an_admin_is_installed_once(signed: Releases) -> None:
    one, manifest = release("1.2.0", package("1.2.0"))
    order = signed.order(one, manifest)
    found = check(signed, order)
    assert isinstance(found, Package)
    assert (found.release, found.digest) == (one, one.builds[0].manifest)
    done = Journal(release_id(one), Phase.RETURNED, signed_ms=found.signed_ms)
    assert check(signed, order, done) is None
    with pytest.raises(Refused, match="newer order"):  # replayed after a newer one
        check(signed, order, replace(done, attempt=b"another", signed_ms=found.signed_ms + 1))


@pytest.mark.parametrize("version", ["1.1.0", "1.0.9", "1.1.0rc1", "0.9", "..", "2.0/../x", "current"])
def test_no_older_version_and_no_path_replaces_the_present_one(signed: Releases, version: str) -> None:
    one, manifest = release("1.2.0", package("1.2.0"))
    with pytest.raises(AtollError):
        check(signed, signed.order(replace(one, version=version), manifest))


def test_only_admins_of_this_cluster_count(signed: Releases, tmp_path: Path) -> None:
    one, manifest = release("1.2.0", package("1.2.0"))
    other = Releases(tmp_path)
    with pytest.raises(Refused):  # the trust log of another cluster
        check(signed, other.order(one, manifest))
    with pytest.raises(Refused, match="not an admin"):
        check(signed, replace(other.order(one, manifest), trust=signed.trust))
    good = signed.order(one, manifest)
    changed = replace(good.document, stamp=replace(good.document.stamp, count=7))
    with pytest.raises(Refused, match="not signed"):
        check(signed, replace(good, document=changed))
    with pytest.raises(Refused, match="not an admin"):  # without the entries that name one
        check(signed, replace(good, trust=()))
    with pytest.raises(Corruption):
        check(signed, replace(good, manifest=manifest + b"\0"))
    assert keystore.load_admin(other.founded.admin_key) != signed.admin


def test_other_documents_and_machines_are_refused(signed: Releases) -> None:
    one, manifest = release("1.2.0", package("1.2.0"))
    with pytest.raises(Refused, match="no package for riscv64"):
        check(signed, signed.order(one, manifest), machine="riscv64")
    with pytest.raises(Refused, match="not for a version"):
        check(signed, signed.order(replace(one, name="other"), manifest))
    with pytest.raises(Refused, match="not for a version"):
        check(signed, signed.order(Scope("scope", "a", (), ())))  # type: ignore[arg-type]


def test_a_version_for_other_sites_is_refused(signed: Releases) -> None:
    one, manifest = release("1.2.0", package("1.2.0"), sites=("two", "three"))
    order = signed.order(one, manifest)
    assert isinstance(check(signed, order, site="three"), Package)
    for site in ("one", ""):
        with pytest.raises(Refused, match="not signed for"):
            check(signed, order, site=site)


def test_the_agent_gives_up_only_the_version_that_it_observes(signed: Releases) -> None:
    one, _ = release("1.1.0")
    order = signed.order(one, failure="too slow")
    kept = Journal(release_id(one), Phase.KEPT, "1.1.0", "1.0.0", observe_s=60, kept_s=4990)
    assert check(signed, order, kept) == RollbackOrdered(release_id(one), signed.ms, "too slow")
    newest = replace(kept, signed_ms=signed.ms + 5)
    assert check(signed, order, newest).signed_ms == signed.ms + 5, "none before it counts again"
    for journal in (replace(kept, kept_s=100), replace(kept, attempt=b"x"), Journal()):
        with pytest.raises(Refused, match="the time to give it up is over"):
            check(signed, order, journal)


def test_an_admin_brings_the_former_version_back(signed: Releases) -> None:
    one, _ = release("1.1.0", is_withdrawn=True)
    order = signed.order(one)
    kept = Journal(b"installed", Phase.KEPT, "1.1.0", "1.0.0")
    assert check(signed, order, kept) == RollbackOrdered(release_id(one), signed.ms, "")
    for journal in (Journal(), replace(kept, version="1.0.0")):
        with pytest.raises(Refused, match="no version to which"):
            check(signed, order, journal)


def test_a_removed_admin_does_not_come_back_with_an_older_trust_log(signed: Releases) -> None:
    one, manifest = release("1.2.0", package("1.2.0"))
    order = signed.order(one, manifest)
    root = keystore.load_root(signed.founded.root_key, PASSPHRASE)
    log = TrustLog(signed.founded.keys.cluster)
    log.learn(signed.trust)
    entry = sign_entry(log, RemoveAdmin(order.document.author), root.private_key, datetime.now(UTC))
    later = replace(order, trust=(*signed.trust, entry))
    with pytest.raises(Refused, match="not an admin"):
        check(signed, later)
    journal = remember_removed(Journal(), later)
    assert journal.removed == (order.document.author,)
    with pytest.raises(Refused, match="not an admin"):
        check(signed, order, journal)


def test_no_removed_admin_is_forgotten(signed: Releases) -> None:
    one, manifest = release("1.2.0", package("1.2.0"))
    order = signed.order(one, manifest)
    root = keystore.load_root(signed.founded.root_key, PASSPHRASE)
    log = TrustLog(signed.founded.keys.cluster)
    log.learn(signed.trust)
    entry = sign_entry(log, RemoveAdmin(order.document.author), root.private_key, datetime.now(UTC))
    others = tuple(number.to_bytes(32, "big") for number in range(REMOVED_MAX))
    full = remember_removed(Journal(removed=others), replace(order, trust=(*signed.trust, entry)))
    assert full.removed == others, "earlier versions read no more than these"
    switched = VersionSwitch(full)
    switched.step(Unpacked(b"attempt", "1.3.0", "1.2.0", 1, 60), 0.0)
    stored = unpack(Journal, pack(switched.journal))
    with pytest.raises(Refused, match="not an admin"):
        check(signed, order, replace(stored, signed_ms=0))
