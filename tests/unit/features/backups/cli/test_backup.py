"""``atoll backup`` and ``atoll restore`` of a site that does not run."""

import asyncio
import json
import os
import shutil
import sqlite3
from collections.abc import Sequence
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar
from unittest.mock import Mock

import pytest

from agent.cli.doctor.state_files import find_damage
from agent.cli.shared import service_user
from agent.config.read import load
from agent.daemon.core.revoked_code import copy_revocations
from agent.daemon.core.startup_state_loading import BOOT_EPOCH_JUMP, barred_because, raise_boot_epoch
from agent.daemon.state import stores
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.database.audit_segments import read_segment, write_segment
from agent.drivers.database.store import Store
from agent.drivers.database.store_downgrade import copy_for
from agent.drivers.system import age_encryption, keystore
from agent.drivers.system.tensor_meaning_files import StoredTensorMeaning, locate_memory, read_memory, write_memory
from agent.features.backups.cli import backup, backup_file
from agent.features.learning.drivers.sample_store import Sample, SampleStore
from agent.features.streams.drivers.totals_store import Batch, TotalsStore
from agent.features.streams.logic.totals import Series, Totals
from agent.foundation.database_write_requests import Put, Write
from agent.logic.audit.gaps import GAPS_KEY
from agent.logic.audit.hash_chain import AuditChain, Decision
from agent.logic.site.code_permission import APPROVED_KEY, REFUSED_KEY

if TYPE_CHECKING:
    from conftest import Atoll

T = TypeVar("T")
TOKEN = {"name": "shop", "hash": b"h" * 32, "scopes": "read", "created_at": 1.0, "expires_at": 0.0}
JOIN = {"id": b"t" * 16, "row": b"row", "expires_at": 4e9}


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(age_encryption, "WORK", 4)


@pytest.fixture
def founded(founded: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the site: other tests use the original."""
    folder = tmp_path_factory.mktemp("copied")
    shutil.copytree(founded.parent, folder, dirs_exist_ok=True)
    config = folder / founded.name
    config.write_text(config.read_text().replace(str(founded.parent), str(folder)))
    return config


@pytest.fixture
def secret(tmp_path: Path) -> tuple[object, ...]:
    (tmp_path / "secret").write_text("battery staple \n")  # with a blank that an editor has left
    return ("--passphrase-file", tmp_path / "secret")


def write(config: Path, writes: Sequence[Write]) -> int:
    """Write to the site's database as a start does; return the boot epoch."""

    async def run() -> int:
        store = await Store.open(load(config).store_path)
        await store.commit(writes)
        epoch = await raise_boot_epoch(store, keystore.load(load(config).identity_dir).site)
        await store.close()
        return epoch

    return asyncio.run(run())


def state(config: Path) -> tuple[list[str], int, str]:
    """Names of application tokens, number of join tokens, and why the site may not vote."""

    async def run() -> tuple[list[str], int, str]:
        store = await Store.open(load(config).store_path)
        names = await store.read(lambda db: [row["name"] for row in db["application_tokens"].rows])
        count = await store.read(lambda db: db["tokens"].count)
        why = await barred_because(store, keystore.load(load(config).identity_dir).site)
        await store.close()
        return names, count, why

    return asyncio.run(run())


def test_a_site_comes_back_on_a_new_machine_and_is_safe_there(
    founded: Path, bare: "Atoll", tmp_path: Path, secret: tuple[object, ...]
) -> None:
    before = write(founded, [Put("application_tokens", TOKEN), Put("tokens", JOIN)])
    file = tmp_path / "site.backup"
    made = bare("backup", file, "--config", founded, *secret)
    assert (made.code, "the cluster's root key" in made.out) == (0, True), made.err
    assert file.stat().st_mode & 0o777 == 0o600
    assert b"PRIVATE KEY" not in file.read_bytes()
    assert bare("backup", file, "--config", founded, *secret).code == 1  # it is not overwritten

    refused = bare("restore", file, "--config", founded, *secret)
    assert (refused.code, "--replace" in refused.err) == (1, True)
    old = load(founded)
    keys = {path.name: path.read_bytes() for path in old.identity_dir.glob("*.*")}
    settings = founded.read_text()
    old.state_dir.rename(tmp_path / "lost")
    founded.unlink()

    done = bare("restore", file, "--config", founded, *secret)
    assert done.code == 0, done.err
    assert founded.read_text() == settings
    assert {path.name: path.read_bytes() for path in old.identity_dir.glob("*.*")} == keys
    keystore.load_root(old.identity_dir / "operator/root.key", "correct horse battery")
    assert not [path for path in old.state_dir.rglob("*") if path.stat().st_mode & 0o077]
    names, join_tokens, why = state(founded)
    assert (names, join_tokens) == (["shop"], 0)
    assert "restored from a backup" in why
    assert write(founded, []) > before + BOOT_EPOCH_JUMP

    again = bare("restore", file, "--config", founded, *secret, "--replace", "--json")
    former = Path(json.loads(again.out)["former"])
    assert {path.name for path in former.iterdir()} >= {"identity", "atoll.db"}
    assert sorted(path.name for path in old.state_dir.iterdir()) == ["atoll.db", "identity", former.name]


def test_a_site_that_never_ran_comes_back_with_the_settings_that_are_there(
    founded: Path, bare: "Atoll", tmp_path: Path, secret: tuple[object, ...]
) -> None:
    file, config = tmp_path / "site.backup", tmp_path / "new.toml"
    assert bare("backup", file, "--config", founded, *secret).code == 0
    nowhere = bare("backup", config / "file", "--config", founded, *secret)
    assert (nowhere.code, "cannot be written" in nowhere.err) == (1, True)
    config.write_text(f'[site]\nstate_dir = "{tmp_path / "new"}"\n')
    done = bare("restore", file, "--config", config, *secret)
    assert done.code == 0, done.err
    assert keystore.load(tmp_path / "new/identity").site == keystore.load(load(founded).identity_dir).site
    assert (tmp_path / "new.toml.restored").read_text() == founded.read_text()


def test_what_cannot_be_restored_is_named_and_leaves_nothing(
    founded: Path, bare: "Atoll", tmp_path: Path, secret: tuple[object, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    write(founded, [])
    file, config = tmp_path / "site.backup", tmp_path / "new.toml"
    config.write_text(f'[site]\nstate_dir = "{tmp_path / "new"}"\n')

    def refusal(passphrase: tuple[object, ...] = secret) -> str:
        found = bare("restore", file, "--config", config, *passphrase)
        assert found.code == 1
        assert not [*tmp_path.glob("new/*")]
        return found.err

    with monkeypatch.context() as newer:
        newer.setattr(backup_file, "FORMAT", backup_file.FORMAT_WITH_FILES + 1)
        assert bare("backup", file, "--config", founded, *secret).code == 0
    assert "was made by a newer Atoll" in refusal()
    file.unlink()
    assert bare("backup", file, "--config", founded, *secret).code == 0
    (tmp_path / "wrong").write_text("battery stable\n")
    assert "the passphrase is wrong" in refusal(("--passphrase-file", tmp_path / "wrong"))
    file.write_bytes(file.read_bytes()[:-1])
    assert "its end is missing" in refusal()


def test_a_backup_does_not_stay_if_an_agent_was_started_meanwhile(
    founded: Path, bare: "Atoll", tmp_path: Path, secret: tuple[object, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    write(founded, [])
    monkeypatch.setattr(backup, "_check", lambda *_: os.utime(load(founded).store_path, (1, 1)))
    made = bare("backup", tmp_path / "site.backup", "--config", founded, *secret)
    assert (made.code, "changed during the backup" in made.err) == (1, True)
    assert not [*tmp_path.glob("*site.backup*")]


def test_copies_that_somebody_keeps_beside_the_keys_come_back_too(
    founded: Path, bare: "Atoll", tmp_path: Path, secret: tuple[object, ...]
) -> None:
    identity = load(founded).identity_dir
    (identity / "operator.old").mkdir()
    (identity / "operator.old/root (1).key").write_text("key")
    assert bare("backup", tmp_path / "file", "--config", founded, *secret).code == 0
    (tmp_path / "new.toml").write_text(f'[site]\nstate_dir = "{tmp_path / "new"}"\n')
    done = bare("restore", tmp_path / "file", "--config", tmp_path / "new.toml", *secret)
    assert done.code == 0, done.err
    assert (tmp_path / "new/identity/operator.old/root (1).key").read_text() == "key"


def test_the_copy_that_a_newer_version_has_made_comes_back(bare: "Atoll", founded: Path) -> None:
    former = write(founded, [])
    store = load(founded).store_path
    copy = copy_for(store)
    shutil.copyfile(store, copy)
    with closing(sqlite3.connect(store, isolation_level=None)) as database:
        database.execute("PRAGMA user_version=99")
    assert "--replace" in bare("restore", copy, "--config", founded).err
    assert "not a copy" in bare("restore", store, "--config", founded, "--replace").err
    done = bare("restore", copy, "--config", founded, "--replace")
    assert "does not vote in training jobs" in done.out, done.err
    assert write(founded, []) > former + BOOT_EPOCH_JUMP


def test_samples_come_back_unless_left_out_and_never_replace_newer_ones(founded, bare, tmp_path, secret):
    folder = load(founded).samples_dir / "door"
    with closing(SampleStore(folder)) as store:
        for name in ("ann", "bob", "evicted"):
            store.add(Sample(name, 1.0, "random", file=f"{name}.jpg", label="cat", labeller="person"), name.encode())
    (folder / "pictures/evicted.jpg").unlink()

    def run(verb, file, *options):
        done = bare(verb, tmp_path / file, "--config", founded, *secret, *options)
        assert done.code == 0, done.err
        return done.out + done.err

    def pictures():
        with closing(SampleStore(folder)) as store:
            return [(store.pictures / sample.file).read_bytes() for sample in store.labelled()]

    assert "omits      labelled samples" in run("backup", "small", "--without-samples")
    assert "omits      labelled samples" not in run("backup", "whole")
    with closing(SampleStore(folder)) as store:
        store.remove([store.sample("bob"), store.sample("evicted")])
    assert "are unchanged" in run("restore", "whole", "--replace")
    assert pictures() == [b"ann"]

    shutil.rmtree(folder)
    assert "labelled samples" in run("restore", "small", "--replace")
    run("restore", "whole", "--replace", "--without-samples")
    assert not folder.exists()
    assert "every person who was forgotten since" in run("restore", "whole", "--replace")
    assert pictures() == [b"ann", b"bob"]


def test_files_come_back_and_a_damaged_one_is_reported(founded, bare, tmp_path, secret):
    folder = load(founded).blobs_dir
    model = os.urandom(700_000)
    intact, damaged = (asyncio.run(BlobStore(folder).put_bytes(content)) for content in (model, b"result"))
    BlobStore(folder).path(damaged).write_bytes(b"resulT")
    small = bare("backup", tmp_path / "small", "--config", founded, "--without-files", *secret)
    assert (small.code, "omits      model files that no other site has" in small.out) == (0, True)
    whole = bare("backup", tmp_path / "whole", "--config", founded, *secret)
    assert (whole.code, "lacks 1 damaged files" in whole.err) == (1, True)

    for name, blobs in (("small", []), ("whole", [intact])):
        shutil.rmtree(folder, ignore_errors=True)
        said = bare("restore", tmp_path / name, "--config", founded, "--replace", *secret).out
        assert (BlobStore(folder).list(), "push them again" in said) == (blobs, not blobs)
    assert asyncio.run(BlobStore(folder).verified_path(intact)).read_bytes() == model


def test_the_archive_of_the_audit_log_comes_back(founded, bare, tmp_path, secret):
    folder = load(founded).audit_archive
    (put,), _ = AuditChain(signer=Mock(sign=lambda _: bytes(64))).append(Decision("other", "", bytes(32), (), 0), 1)
    segment = write_segment(folder, bytes(32), "{}", [put.row])
    assert bare("backup", tmp_path / "file", "--config", founded, *secret).code == 0
    shutil.rmtree(folder)
    done = bare("restore", tmp_path / "file", "--replace", "--config", founded, "--json", *secret)
    assert json.loads(done.out)["format"] == backup_file.FORMAT_WITH_FILES
    assert read_segment(segment) == [put.row]


def test_restoring_a_metered_site_says_which_models_wait_for_the_night(founded, bare, tmp_path, secret):
    founded.write_text(founded.read_text().replace('#link = "auto"', 'link = "metered"'))
    assert bare("backup", tmp_path / "file", "--config", founded, *secret).code == 0
    assert "only at 22:00-06:00" in bare("restore", tmp_path / "file", "--replace", "--config", founded, *secret).err


@pytest.mark.parametrize("former", ["longer", "another", "damaged"])
def test_the_replaced_audit_log_is_kept_only_if_it_continues_the_backup(founded, bare, tmp_path, secret, former):
    def log(*subjects):
        chain = AuditChain(signer=Mock(sign=lambda _: bytes(64)))
        write(founded, [chain.append(Decision("other", subject, bytes(32), (), 0), 1)[0][0] for subject in subjects])

    log("viewed")
    assert bare("backup", tmp_path / "file", "--config", founded, *secret).code == 0
    log("labelled" if former == "another" else "viewed", "forgot")
    if former == "damaged":
        load(founded).store_path.write_bytes(b"damaged" * 1000)
    said = bare("restore", tmp_path / "file", "--replace", "--config", founded, *secret).out
    with closing(sqlite3.connect(load(founded).store_path)) as database:
        (entries,) = database.execute("select count(*) from audit").fetchone()
        gaps = database.execute("select value from meta where key = ?", (GAPS_KEY,)).fetchall()
    assert bool(gaps) == (former != "longer")
    assert (entries, "lacks the entries" in said) == ((2, False) if former == "longer" else (1, True))


def test_a_restore_after_damage_brings_totals_back_and_keeps_code_revoked(founded, bare, tmp_path, secret) -> None:
    settings = load(founded)
    code = bytes(32)
    door = Series("people", "door", "line", "in")
    write(founded, [Put("meta", {"key": APPROVED_KEY + code.hex(), "value": 1.0})])
    with closing(TotalsStore(settings.totals_path)) as totals:
        totals.add([Batch({door: Totals()})])
    assert bare("backup", tmp_path / "backup", "--config", founded, *secret).code == 0
    copy_revocations(settings.state_dir, [code])
    for path in (settings.store_path, settings.totals_path):
        path.write_bytes(bytes(4096))

    done = bare("restore", tmp_path / "backup", "--config", founded, *secret, "--replace")
    assert "those of the backup are back" in done.out, done.err
    assert settings.totals_path in service_user._files(settings), "root must give it to the agent's user"
    with closing(TotalsStore(settings.totals_path)) as totals:
        assert door in totals.residencies()
    with closing(sqlite3.connect(settings.store_path)) as database:
        keys = [key for (key,) in database.execute("SELECT key FROM meta") if key.endswith(code.hex())]
    assert keys == [REFUSED_KEY + code.hex()]


def test_a_program_without_streams_neither_omits_nor_drops_totals(founded, bare, tmp_path, secret, monkeypatch):
    with closing(TotalsStore(load(founded).totals_path)) as totals:
        totals.copy()
    assert bare("backup", tmp_path / "whole", "--config", founded, *secret).code == 0
    others = tuple(store for store in stores.list_stores() if store.entry != "totals.db")
    monkeypatch.setattr(stores, "list_stores", lambda: others)

    for words in (("backup", tmp_path / "partial"), ("restore", tmp_path / "whole", "--replace")):
        done = bare(*words, "--config", founded, *secret)
        assert done.code != 0
        assert "totals.db" in done.err
        assert "lacks the feature" in done.err
    assert not (tmp_path / "partial").exists()


@pytest.mark.parametrize("name", ["atoll.db", "totals.db", "samples/checks/samples.db"])
def test_a_database_with_a_broken_page_is_not_backed_up(founded, bare, tmp_path, secret, name):
    settings = load(founded)
    write(founded, [])
    SampleStore(settings.samples_dir / "checks").close()
    totals = TotalsStore(settings.totals_path)
    totals.copy()
    totals.close()
    assert not list(find_damage(settings))
    path = settings.state_dir / name
    path.write_bytes(path.read_bytes()[:-4096] + bytes(4096))

    made = bare("backup", tmp_path / "site.backup", "--config", founded, "--with-samples", *secret)
    assert made.code != 0
    assert "damage" in made.err or "malformed" in made.err
    assert not (tmp_path / "site.backup").exists()
    if name != "atoll.db":  # the agent checks that one at its start
        (finding,) = find_damage(settings)
        assert str(path) in finding.evidence


def test_the_meanings_of_tensors_come_back_unless_the_machine_has_intact_ones(founded, bare, tmp_path, secret):
    lost, damaged, changed = (locate_memory(load(founded).tensors_dir, model) for model in "abc")
    earlier = StoredTensorMeaning(1, {"column": "age"})
    later = StoredTensorMeaning(2, {"column": "mass"})
    for path in (lost, damaged, changed):
        write_memory(path, earlier)
    lost.with_name(f".{lost.name}.new").touch()
    assert bare("backup", tmp_path / "backup", "--config", founded, *secret).code == 0
    lost.unlink()
    damaged.write_text("{")
    write_memory(changed, later)
    done = bare("restore", tmp_path / "backup", "--config", founded, "--replace", "--json", *secret)
    assert json.loads(done.out)["format"] > backup_file.FORMAT_WITH_DATA
    assert [*map(read_memory, (lost, damaged, changed))] == [earlier, earlier, later]


def test_a_restore_counts_on_from_the_last_start_on_this_machine(founded, bare, tmp_path, secret):
    settings = load(founded)
    assert bare("backup", tmp_path / "file", "--config", founded, *secret).code == 0
    used = 200 * BOOT_EPOCH_JUMP  # as after the restoration of a backup from last winter
    last_run = {"site": keystore.load(settings.identity_dir).site.hex(), "boot_epoch": used, "addresses": []}
    (settings.state_dir / "last-run.json").write_text(json.dumps(last_run))
    assert bare("restore", tmp_path / "file", "--replace", "--config", founded, *secret).code == 0
    assert write(founded, ()) > used + BOOT_EPOCH_JUMP


@pytest.mark.parametrize("days", [100, 150])
def test_a_restore_says_if_the_site_needs_a_token(founded, bare, tmp_path, secret, monkeypatch, days):
    for file in load(founded).identity_dir.glob("issuer.*"):
        file.unlink()
    assert bare("backup", tmp_path / "file", "--config", founded, *secret).code == 0
    monkeypatch.setattr("agent.features.backups.cli.restore.wall", lambda: datetime.now(UTC) + timedelta(days=days))
    done = bare("restore", tmp_path / "file", "--replace", "--config", founded, *secret)
    assert (done.code, "; atoll recover TOKEN" in done.err) == (0, days == 150)
