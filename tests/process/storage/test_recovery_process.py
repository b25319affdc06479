"""``atoll recover`` brings back a shop and the only hub, whose shop takes no calls. The tests build on each other."""

import json
import shutil
import time
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from http.client import HTTPConnection
from pathlib import Path

import pytest
from daemon_cluster import Daemon, found, running, scratch, token_for, wait_for
from laptop import invited
from serving_site import times_model

from agent.drivers.system import keystore
from agent.drivers.system.age_keys import BackupKey
from agent.drivers.system.clock import wall_s
from agent.features.learning.drivers.sample_store import Sample, SampleStore
from agent.logic.identity.certificates import issue_site

pytestmark = [pytest.mark.process, pytest.mark.timeout(400)]

TOKENS = 'http_tokens = "always"'
RECOVERY_S = 300


@dataclass
class Fleet:
    hub: Daemon
    shop: Daemon
    safe: Path

    @property
    def backup_key(self):
        return "--backup-key", str(self.safe / "backup.key")

    @property
    def root_key(self):
        return "--root-key", str(self.safe / "root.key"), "--passphrase-file", str(self.hub.folder / "passphrase")

    def token(self):
        return self.hub.json("token", "create", "--name", "shop", "--recover")["token"]

    def start(self, site):
        site.start().wait_ready()
        sites = [self.hub, self.shop]
        wait_for(lambda: self.hub.alive() == self.shop.alive() == {"hub", "shop"}, 90, "met", sites)
        wait_for(lambda: not site.get("/1/status")["witnesses"]["is_waiting"], 90, "heard its witnesses", sites)


@contextmanager
def started_fleet(shop_jurisdiction):
    with scratch() as folder:
        hub, shop = found(folder, "hub"), Daemon(folder, "shop")
        shutil.move(hub.identity_dir / "operator", folder / "safe")
        recipient = hub.json("backups", "key", str(folder / "safe/backup.key"))["recipient"]
        settings = f'[discovery]\nmdns = false\n[backups]\nrecipients = ["{recipient}"]\n'
        hub.configure(f'{settings}[login]\nhost = "{hub.host}"\n', TOKENS)
        shop.configure(f"{settings}[network]\ninbound = false\n", TOKENS)
        with running(hub, shop):
            hub.start().wait_ready()
            shop.cli("join", token_for(hub, "shop", shop_jurisdiction))
            fleet = Fleet(hub, shop, folder / "safe")
            fleet.start(shop)
            yield fleet
            for site in (hub, shop):
                assert "Traceback" not in site.log(), site.log()


@pytest.fixture(scope="module")
def fleet():
    with started_fleet("DE") as fleet:
        yield fleet


def recover(site, *options):
    done = site.cli("recover", *options, "--json", timeout_s=RECOVERY_S)
    assert "Traceback" not in done.stderr
    return json.loads(done.stdout)


def refusal(site, *options):
    done = site.cli("recover", *options, ok=False, timeout_s=RECOVERY_S)
    assert done.returncode == 1, done.stdout + done.stderr
    return done.stderr


def create_token(site, name):
    return site.json("app", "token", "create", name, "--scope", "infer:*")["token"]


def is_accepted(site, token):
    with closing(HTTPConnection(site.host, 8000, timeout=30)) as connection:
        connection.request("POST", "/v2/models/absent/infer", b"{}", {"Authorization": f"Bearer {token}"})
        return connection.getresponse().status not in (401, 403, 503)


def lose_disk(site):
    site.crash()
    site.wait_for_orphans()
    shutil.rmtree(site.state_dir)


def expire_certificate(site, issuer):
    keys, signer = keystore.load(site.identity_dir), keystore.load(issuer.identity_dir).issuer
    claims = replace(keys.identity.claims, life_s=600)
    leaf = issue_site(signer, keys.site_private.public_key(), claims, datetime.now(UTC) - timedelta(minutes=20))
    keystore.store_chain(keys, (leaf, signer.certificate))


def test_a_shop_gets_its_backup_from_the_hub_and_the_old_machine_is_shut_out(fleet):
    hub, shop = fleet.hub, fleet.shop
    till, leaked = create_token(shop, "till"), create_token(shop, "leaked")
    hub.cli("undrain", "shop")
    commands = shop.json("audit", "report")["commands"]
    shop.cli("backups", "now")
    damaged = shop.json("backups", "now")["id"][:8]
    shop.cli("app", "token", "revoke", "leaked")
    before = shop.get("/1/status")
    shop.crash()
    old = Daemon(shop.folder.parent, "old-shop", "[network]\ninbound = false\n")
    shutil.move(shop.state_dir, old.state_dir)
    next(hub.state_dir.glob(f"backups/held/shop.*/*{damaged}*.backup")).write_bytes(b"damaged")

    token = fleet.token()
    said = refusal(shop, token)
    assert ("--backup-key FILE" in said, "refuses the former keys" in said) == (True, True)
    assert not shop.identity_dir.exists()
    report = recover(shop, token, *fleet.backup_key)
    fleet.start(shop)

    assert report["replaces"] == [before["site"]]
    assert [backup["from"] for backup in report["backups"]] == ["hub"]
    assert any(damaged in line and "is damaged at hub" in line for line in report["check"])
    assert (is_accepted(shop, till), is_accepted(shop, leaked)) == (True, False)
    assert shop.cli("audit", "report").returncode == 1
    audited = shop.json("audit", "report")
    (gap,) = audited["gaps"]
    assert (audited["commands"], gap["since"]) == (commands, report["backups"][0]["made_at"])
    later = datetime.fromtimestamp(gap["until"] + 1, UTC).isoformat()
    assert shop.cli("audit", "report", "--since", later).returncode == 0
    (former_log,) = shop.identity_dir.glob("former-audit-logs/*")
    shop.cli("audit", "verify", str(former_log), "--cluster", before["cluster"])
    assert "INCOMPLETE" in shop.cli("audit", "verify").stdout
    with running(old):
        old.start().wait_ready()
        wait_for(lambda: "is retired" in "; ".join(old.get("/1/status")["reasons"]), 60, "refused", [old])


def test_a_damaged_database_gets_its_tokens_back_and_keeps_those_made_since(fleet):
    shop = fleet.shop
    earlier = create_token(shop, "earlier")
    shop.cli("backups", "now")
    shop.stop()
    (shop.state_dir / "atoll.db").write_bytes(b"damaged" * 4096)
    fleet.start(shop)
    later = create_token(shop, "later")
    shop.cli("backups", "now")
    assert not is_accepted(shop, earlier)
    shop.stop()

    recover(shop, fleet.token(), *fleet.backup_key)
    fleet.start(shop)

    assert (is_accepted(shop, earlier), is_accepted(shop, later)) == (True, True)
    assert not list(shop.state_dir.glob("atoll.db.damaged*"))


def test_damaged_samples_come_from_the_last_backup_that_has_them(fleet):
    shop = fleet.shop
    folder = shop.state_dir / "samples/visits"
    with closing(SampleStore(folder)) as store:
        store.add(Sample("kept", wall_s(), "random", cells={"age": 1}))
    assert shop.json("backups", "now")["datasets"] == ["visits"]
    with (folder / "samples.db").open("r+b") as database:
        database.write(bytes(4096))
    assert shop.json("backups", "now")["datasets"] == []
    shop.stop()

    recover(shop, fleet.token(), *fleet.backup_key)

    with closing(SampleStore(folder)) as store:
        assert store.ids() == ["kept"]
    shutil.rmtree(folder)
    fleet.start(shop)


def test_a_second_recovery_adds_the_backup_and_its_settings_to_a_site_that_began_without_them(fleet):
    shop = fleet.shop
    kiosk = create_token(shop, "kiosk")
    shop.cli("backups", "now")
    shop.crash()
    shutil.rmtree(shop.state_dir)
    shop.configure("[network]\ninbound = false\n")
    assert any("own settings" in line for line in recover(shop, fleet.token(), "--without-backup")["lost"])

    recover(shop, fleet.token(), *fleet.backup_key)
    fleet.start(shop)

    assert (is_accepted(shop, kiosk), "[backups]" in shop.config.read_text()) == (True, True)


def test_the_root_key_does_not_replace_a_running_site(fleet):
    spare = Daemon(fleet.safe.parent, "spare", f'[discovery]\nmdns = false\nseeds = ["{fleet.hub.host}:7411"]\n')

    assert "hub is running on another machine" in refusal(spare, "--name", "hub", *fleet.root_key)

    wait_for(lambda: {row["name"] for row in fleet.hub.get("/1/trust")["sites"]} == {"hub", "shop"}, 30, "no trace")


def test_the_only_hub_comes_back_from_its_shop_and_admits_sites_again(fleet):
    hub, shop = fleet.hub, fleet.shop
    office = create_token(hub, "office")
    laptop = invited(hub, "team", "--models", "team-*")
    hub.cli("backups", "now")
    before = keystore.load(hub.identity_dir).identity
    lose_disk(hub)
    wait_for(lambda: shop.get("/1/status")["state"] == "isolated", 60, "isolated", [shop])
    time.sleep(30)  # until the shop's pauses between its calls have grown

    report = recover(hub, "--name", "hub", *fleet.root_key, *fleet.backup_key)
    fleet.start(hub)

    after = keystore.load(hub.identity_dir).identity
    assert replace(after.claims, gossip_key=before.claims.gossip_key, replaces=()) == before.claims
    assert [backup["from"] for backup in report["backups"]] == ["shop"]
    assert is_accepted(hub, office)
    hub.cli("status", "shop")
    laptop.cli("model", "list")
    assert f"atoll issuer remove {before.issuer.hex()[:8]}" in hub.cli("doctor", ok=False).stdout
    wait_for(lambda: hub.cli("issuer", "remove", before.issuer.hex()[:8], *fleet.root_key), 90, "renewed", [hub, shop])
    assert keystore.load(shop.identity_dir).identity.issuer == after.issuer


def test_a_revoked_site_needs_a_token_and_then_keeps_its_data(fleet):
    hub, shop = fleet.hub, fleet.shop
    scanner = create_token(shop, "scanner")
    shop.stop()
    earlier_token = fleet.token()
    hub.cli("site", "revoke", "shop", "--yes")
    expire_certificate(shop, hub)

    assert "revoked after this token was created" in refusal(shop, earlier_token)
    assert "either a token or the root key" in refusal(shop, *fleet.backup_key)
    report = recover(shop, fleet.token())
    fleet.start(shop)

    assert (report["lost"], is_accepted(shop, scanner)) == ([], True)


def test_a_recovered_holder_fetches_its_shared_dataset_again(fleet):
    hub, shop = fleet.hub, fleet.shop
    (file := fleet.safe / "notes.txt").write_text("one\ntwo\n")
    hub.cli("dataset", "push", str(file), "--sample", "line", "--sites", "hub,shop")
    lose_disk(shop)

    report = recover(shop, fleet.token(), *fleet.backup_key)
    fleet.start(shop)

    assert any("fetches its copies of the shared datasets notes" in line for line in report["check"])
    for site in (hub, shop):

        def copies(site=site):
            return {copy["site"]: copy["state"] for copy in site.get("/1/datasets/notes/copies")["copies"]}

        wait_for(lambda: copies() == {"hub": "complete", "shop": "complete"}, 60, "two copies", [hub, shop])
    hub.cli("dataset", "remove", "notes")


def test_an_expired_certificate_is_renewed_for_the_same_keys(fleet):
    shop = fleet.shop
    site = shop.get("/1/status")["site"]
    shop.stop()
    expire_certificate(shop, fleet.hub)

    report = recover(shop, fleet.token(), *fleet.backup_key)
    fleet.start(shop)

    assert (report["site"], report["lost"]) == (site, [])


def test_a_hub_without_a_backup_returns_after_the_shops_certificate_has_expired(fleet):
    hub, shop = fleet.hub, fleet.shop
    shop.stop()
    expire_certificate(shop, hub)
    lose_disk(hub)
    shop.start().wait_ready()

    report = recover(hub, "--name", "hub", *fleet.root_key, "--without-backup")
    fleet.start(hub)

    assert any("application tokens" in line for line in report["lost"])
    assert [gap["since"] for gap in hub.json("audit", "report")["gaps"]] == [None]
    hub.cli("renew", "shop")


def test_a_site_that_has_lost_its_default_key_gets_another_which_opens_its_next_recovery(fleet):
    shop, key = fleet.shop, fleet.shop.identity_dir / "operator/backup.key"
    lose_disk(shop)
    shop.configure(f'[network]\ninbound = false\n[backups]\ndefault_recipient = "{BackupKey.generate().recipient}"\n')
    recover(shop, fleet.token(), "--without-backup")
    fleet.start(shop)
    assert f"move {key}" in shop.json("backups", "now")["note"]
    key = key.rename(fleet.safe / "shop.key")
    lose_disk(shop)

    token = fleet.token()
    assert "does not open with this key" in shop.cli("recover", token, *fleet.backup_key, ok=False).stderr
    report = recover(shop, token, "--backup-key", str(key))
    fleet.start(shop)

    assert (len(report["backups"]), shop.json("backups", "now")["state"]) == (1, "good")


def test_a_single_site_comes_back_with_its_settings_from_a_backup_made_by_hand():
    with scratch() as folder, running(site := found(folder, "alone")):
        site.configure("[discovery]\nmdns = false\n", TOKENS)
        settings, passphrase = site.config.read_text(), str(site.folder / "passphrase")
        shutil.move(site.identity_dir / "operator", folder / "safe")
        site.start().wait_ready()
        token = create_token(site, "till")
        site.cli("model", "push", str(Path(__file__).parents[3] / "examples/double.onnx"), "--name", "double")
        site.cli("backup", str(folder / "backup"), "--passphrase-file", passphrase)
        lose_disk(site)
        site.config.unlink()

        root_key = "--root-key", str(folder / "safe/root.key"), "--passphrase-file", passphrase
        backup = "--from", str(folder / "backup"), "--backup-passphrase-file", passphrase
        report = recover(
            site, "--name", "alone", "--state-dir", str(site.state_dir), "--timeout", "1s", *root_key, *backup
        )
        site.start().wait_ready()

        assert site.config.read_text() == settings
        assert any("no other site knows of revocations" in line for line in report["check"])
        wait_for(lambda: is_accepted(site, token), 30, "the token works", [site])
        assert not any("double" in line for line in report["lost"])
        assert ["model double:1" in str(row["names"]) for row in site.get("/1/blobs")["blobs"]] == [True]


@pytest.mark.parametrize("shop_jurisdiction", ["DE", "FR"])
def test_no_model_is_lost_when_both_sites_are_recovered_in_turn(shop_jurisdiction):
    with started_fleet(shop_jurisdiction) as fleet:
        hub, shop = sites = fleet.hub, fleet.shop

        def list_ready(site):
            return [row["version"] for row in site.get("/1/status")["models"] if row["state"] == "ready"]

        # Version 1 is no longer in use. Version 2 stays at the shop when only the hub serves it.
        for version in "12":
            file = times_model(hub.folder, int(version))
            hub.cli("model", "push", str(file), "--name", "m", "--version", version, "--sites", "hub,shop")
        (catalog := hub.folder / "catalog.toml").write_text('[deployment.m]\nversion = "2"\nsites = ["hub"]\n')
        hub.cli("apply", str(catalog), "--yes")
        files = [row["digest"] for row in hub.json("model", "list")["models"]]

        def has_files(site):
            return [(site.state_dir / "blobs/data" / digest).exists() for digest in files]

        wait_for(lambda: (list_ready(hub), list_ready(shop)) == (["2"], []), 90, "only the hub serves", sites)
        assert has_files(hub) == has_files(shop) == [True, True]
        shop.cli("backups", "now")
        # A second loss may come before the hub has noticed the first, so its later backups must not be needed.
        backup = hub.json("backups", "now")["id"]
        hub.cli("backups", "fetch", backup, str(fleet.safe / "hub.backup"))
        is_restored = shop_jurisdiction == "DE"
        assert hub.get("/1/backups/files")["titles"] == ["model m:1"] + ["model m:2"] * (not is_restored)

        lose_disk(shop)
        recover(shop, fleet.token(), *fleet.backup_key)
        fleet.start(shop)
        wait_for(lambda: has_files(shop) == [False, is_restored], 60, "a spare copy only in the same country", sites)
        lose_disk(hub)
        recover(hub, "--name", "hub", "--from", str(fleet.safe / "hub.backup"), *fleet.root_key, *fleet.backup_key)
        fleet.start(hub)

        wait_for(lambda: list_ready(hub) == ["2"], 60, "the hub serves again", sites)
        assert has_files(hub) == [True, True]
