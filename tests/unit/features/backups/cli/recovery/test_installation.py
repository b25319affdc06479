"""A recovered site is put together from real databases and identity folders."""

import asyncio
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime

import pytest

from agent.config.read import load
from agent.config.settings import SiteSettings
from agent.daemon.core.store_queries import read_rows
from agent.drivers.database.store_schema import TABLES
from agent.drivers.system import keystore
from agent.features.backups.cli.backup_file import read_backup_key
from agent.features.backups.cli.new_site import make_default_key
from agent.features.backups.cli.recovery import database
from agent.features.backups.cli.recovery.installation import (
    install_site,
    replace_lost_backup_key,
    restore_settings,
    restore_stores,
    stage_site,
)
from agent.features.backups.cli.recovery.report import Report
from agent.features.backups.cli.recovery.sources import Source, copy_own_state
from agent.features.backups.cli.recovery.workspace import Workspace
from agent.features.backups.settings import BackupsSection, locate_default_key
from agent.features.erasure.settings import ErasureSection
from agent.features.learning.drivers.erasure_journal import Entry, Journal, hash_person, write_journal
from agent.features.learning.drivers.sample_store import WAITING, Sample, SampleStore
from agent.foundation.database_write_requests import Put
from agent.logic.audit.gaps import Gap, store_gaps
from agent.logic.identity.certificates import issue_site
from agent.logic.site.code_permission import APPROVED_KEY, REFUSED_KEY
from agent.logic.training.ledger_rows import ACCOUNT_KEY, RECOVERED

CODE = "ab" * 32


@pytest.fixture
def workspace(tmp_path):
    """A founding site, and the new keys of its recovery."""
    settings = SiteSettings(site=replace(SiteSettings().site, state_dir=tmp_path / "state"))
    now = datetime.now(UTC)
    place = {"name": "hub", "region": "north", "tier": "core", "jurisdiction": "DE", "roles": ()}
    old = keystore.found_cluster(settings.identity_dir, **place, passphrase="a long passphrase", now=now).keys
    workspace = Workspace(settings)
    workspace.prepare("test")
    new = keystore.prepare_join(workspace.agent.identity_dir)
    gossip_key = new.gossip_private.public_key().public_bytes_raw()
    claims = replace(old.identity.claims, gossip_key=gossip_key, replaces=(old.site,))
    chain = issue_site(old.issuer, new.site_private.public_key(), claims, now), old.issuer.certificate
    keystore.complete_join(workspace.agent.identity_dir, chain=chain, root=old.root, trust=old.trust)
    return workspace


def commit_and_read(path, *writes, query="SELECT key FROM meta"):
    async def run():
        async with database.opened(path) as store:
            await store.commit(writes)
            return await read_rows(store, query)

    return asyncio.run(run())


def test_every_table_is_carried_over_or_left_behind_on_purpose():
    listed = (*database.OF_THE_SITE, *database.OF_THE_FLEET, *database.OF_THE_MESH, *database.OF_THE_FORMER_MACHINE)
    assert sorted(("meta", *listed)) == sorted(TABLES)


def test_a_backup_adds_rows_but_undoes_no_revocation_and_brings_no_vote(workspace, tmp_path):
    backup = Source(tmp_path / "backup", None, 0.0, "shop")
    tokens = [Put("application_tokens", {"name": name}) for name in ("leaked", "till")]
    approval = Put("meta", {"key": APPROVED_KEY + CODE, "value": 1.0})
    commit_and_read(backup.database, *tokens, approval, Put("register", {"job": "fraud-01234567"}))
    path = workspace.settings.store_path
    revoked_token = Put("application_tokens", {"name": "leaked", "revoked_at": 2.0})
    commit_and_read(path, revoked_token, Put("meta", {"key": REFUSED_KEY + CODE, "value": 2.0}))

    stage_site(workspace, [copy_own_state(workspace), backup], is_issuer=False, has_fleet=True)
    install_site(workspace, Report())

    rows = commit_and_read(path, query="SELECT name, revoked_at FROM application_tokens")
    assert {row["name"]: row["revoked_at"] for row in rows} == {"leaked": 2.0, "till": None}
    assert [row["key"] for row in commit_and_read(path) if CODE in row["key"]] == [REFUSED_KEY + CODE]
    assert not commit_and_read(path, query="SELECT job FROM register")


@pytest.mark.parametrize("damaged", ["site.key", "gossip.key", "chain.pem", "trust.log", "admin.key"])
def test_a_damaged_identity_file_does_not_cost_the_root_key(workspace, damaged):
    folder = workspace.settings.identity_dir
    root_key = (folder / "operator/root.key").read_bytes()
    (folder / damaged).write_bytes(b"damaged")

    stage_site(workspace, [copy_own_state(workspace)], is_issuer=False, has_fleet=True)
    install_site(workspace, Report())

    keys = keystore.load(folder)
    assert (keys.issuer, keys.admin is None) == (None, damaged == "admin.key")
    assert (folder / "operator/root.key").read_bytes() == root_key


def test_the_audit_log_lacks_only_what_no_source_has(workspace, tmp_path):
    def find(*sources):
        return asyncio.run(database.find_audit_gaps(sources))

    commit_and_read(workspace.settings.store_path, store_gaps([Gap(0.0, 50.0)]))
    own = copy_own_state(workspace)
    backup = Source(tmp_path / "backup", own.owner, 40.0, "shop")
    commit_and_read(backup.database, store_gaps([Gap(10.0, 20.0)]))
    assert find(own, backup) == [(10.0, 20.0), (40.0, 50.0)]

    workspace.settings.store_path.write_bytes(b"damaged" * 4096)
    damaged = copy_own_state(workspace)
    for sources, starts in (((), [0.0]), ((backup,), [10.0, 40.0]), ((damaged, backup), [10.0, 40.0])):
        gaps = find(*sources)
        assert ([gap.since_s for gap in gaps], gaps[-1].until_s > 50.0) == (starts, True)


@pytest.mark.parametrize("is_disk_lost", [False, True])
def test_a_default_key_that_may_be_lost_with_the_disk_is_replaced(workspace, tmp_path, is_disk_lost):
    config, report = tmp_path / "atoll.toml", Report()
    key = locate_default_key(workspace.settings.identity_dir)
    former = make_default_key(workspace.settings.identity_dir)
    config.write_text(f'[backups]\ndefault_recipient = "{former}"\n')
    key.unlink()

    stage_site(workspace, [] if is_disk_lost else [copy_own_state(workspace)], is_issuer=False, has_fleet=True)
    replace_lost_backup_key(config, workspace, report)
    install_site(workspace, report)

    recipient = load(config).get_section(BackupsSection).default_recipient
    assert recipient == (read_backup_key(key).recipient if is_disk_lost else former)
    assert any(f"move {key}" in line for line in report.check) == is_disk_lost


def test_an_installation_that_was_cut_off_before_the_keys_keeps_the_new_database(workspace):
    settings = workspace.settings
    commit_and_read(settings.store_path, Put("meta", {"key": "kept", "value": 1}))
    keys = stage_site(workspace, [copy_own_state(workspace)], is_issuer=False, has_fleet=True)
    install_site(workspace, Report())
    settings.identity_dir.rename(workspace.staged / "identity")

    install_site(workspace, Report())

    assert keystore.load(settings.identity_dir).site == keys.site
    assert {"key": "kept"} in commit_and_read(settings.store_path)


def test_the_backups_settings_name_the_folder_that_the_site_was_recovered_into(tmp_path):
    backup = Source(tmp_path, None, 0.0, "shop", '[site]\nstate_dir = "/dead/disk"\n[listen]\nhttp_port = 8100\n')

    restore_settings(tmp_path / "atoll.toml", tmp_path / "state", [backup], Report())

    settings = load(tmp_path / "atoll.toml")
    assert (settings.state_dir, settings.listen.http_port) == (tmp_path / "state", 8100)


def test_an_existing_settings_file_stays_and_its_differences_are_named(tmp_path):
    config, report = tmp_path / "atoll.toml", Report()
    config.write_text("[listen]\nhttp_port = 8100\n")
    backup = Source(tmp_path, None, 0.0, "shop", '[listen]\nhttp_port = 8100\nhttp_tokens = "always"\n')

    restore_settings(config, tmp_path, [backup], report)

    assert config.read_text() == "[listen]\nhttp_port = 8100\n"
    assert report.check[0].endswith("in listen.http_tokens")


def test_a_file_that_only_says_where_a_new_machine_listens_is_completed_from_the_backup(tmp_path):
    config = tmp_path / "atoll.toml"
    config.write_text('[listen]\nmesh_host = "127.0.0.2"\n')
    former = '[listen]\nhttp_tokens = "always"\nmesh_host = "127.0.0.1"\n[erasure]\nadmins = true\n'

    restore_settings(config, tmp_path, [Source(tmp_path, None, 0.0, "shop", former)], Report(), is_new_disk=True)

    settings = load(config)
    assert (settings.listen.mesh_host, settings.listen.http_tokens) == ("127.0.0.2", "always")
    assert settings.get_section(ErasureSection).admins


def test_a_repeated_recovery_does_not_take_the_backups_samples_for_the_machines_own(workspace):
    for _ in range(2):
        workspace.prepare("test")
        backup, report = Source(workspace.sources, None, 0.0, "shop"), Report()
        SampleStore(backup.folder / "samples/visits").close()

        restore_stores(workspace, [backup], report)

        assert (report.kept, len(report.lost)) == ([], 1)


def test_spending_that_witnesses_have_returned_is_not_added_again_from_the_backup(workspace, tmp_path):
    backup, path = Source(tmp_path / "backup", None, 0.0, "shop"), workspace.settings.store_path
    summed_up, other, recovered = (ACCOUNT_KEY + name for name in ("visits a", "wards a", f"visits {RECOVERED}"))
    commit_and_read(backup.database, *(Put("meta", {"key": key, "value": b""}) for key in (summed_up, other)))
    commit_and_read(path, Put("meta", {"key": recovered, "value": b""}))

    stage_site(workspace, [copy_own_state(workspace), backup], is_issuer=False, has_fleet=True)
    install_site(workspace, Report())

    assert {row["key"] for row in commit_and_read(path) if ACCOUNT_KEY in row["key"]} == {recovered, other}


def test_waiting_requests_outlast_the_damaged_samples_of_their_data_set_unless_they_were_erased(workspace):
    folder = workspace.settings.samples_dir / "visits"
    with closing(SampleStore(folder / WAITING)) as waiting:
        for name in ("Anna", "Bert"):
            waiting.add(Sample(name, 1.0, "random", cells={"patient": name}))
    (folder / "samples.db").write_bytes(b"damaged" * 1000)
    write_journal(workspace.settings.state_dir, Journal(entries=(Entry(2.0, (hash_person("Anna"),), "patient"),)))
    workspace.prepare("another test")
    backup, report = Source(workspace.sources, None, 0.0, "shop"), Report()
    SampleStore(backup.folder / "samples/visits").close()

    restore_stores(workspace, [backup], report)

    with closing(SampleStore(folder / WAITING)) as waiting:
        assert (waiting.ids(), report.kept) == (["Bert"], ["the requests of visits that wait for feedback"])


def test_damaged_waiting_requests_beside_intact_samples_are_set_aside_and_reported(workspace):
    folder = workspace.settings.samples_dir / "visits"
    SampleStore(folder).close()
    (folder / WAITING).mkdir()
    (folder / WAITING / "samples.db").write_bytes(b"damaged" * 1000)
    workspace.prepare("another test")
    report = Report()

    restore_stores(workspace, [], report)

    assert (report.kept, "wait for feedback" in report.lost[0]) == (["the samples of visits"], True)
    assert not (folder / WAITING).exists()
    assert (workspace.settings.state_dir / "replaced-1/visits/samples.db").exists()
