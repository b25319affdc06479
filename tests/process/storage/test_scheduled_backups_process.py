"""Sites back themselves up, and their successors get the backups back. The tests build on each other."""

import io
import os
import shutil
import subprocess
import tarfile
import time
from contextlib import closing
from pathlib import Path

import aiohttp
import pytest
from chromium import Chromium
from daemon_cluster import admit, found, running, scratch, start_together, token_for, wait_for
from serving_site import times_model

from agent.cli.site.new_site_features import set_up_features
from agent.config.read import load
from agent.drivers.system import keystore
from agent.drivers.system.clock import wall_s
from agent.features.backups.cli.backup_file import read_backup, read_backup_key
from agent.features.backups.drivers.backup_folder import find_backups, read_stored_backup
from agent.features.learning.drivers.sample_store import Sample, SampleStore

pytestmark = [pytest.mark.process, pytest.mark.timeout(240)]


class Fleet:
    """The only hub, and two shops that take no calls."""

    def __init__(self, folder):
        self.folder = folder
        self.hub = found(folder, "hub")
        self.hidden = f'[network]\ninbound = false\n[discovery]\nseeds = ["{self.hub.host}:7411"]\n'
        self.bonn = admit(self.hub, "bonn", "DE", self.hidden)
        self.lyon = admit(self.hub, "lyon", "FR", self.hidden)
        self.key = folder / "backup.key"
        recipient = self.hub.json("backups", "key", str(self.key))["recipient"]
        self.setting = f'[backups]\nrecipients = ["{recipient}"]\nkeep = 2\nevery_hours = 744\n'
        self.root = keystore.load(self.hub.identity_dir).root

    def turn_on(self, site, more=""):
        site.configure(("" if site is self.hub else self.hidden) + self.setting + more)
        site.cli("reload")

    def read_parts(self, path):
        with path.open("rb") as file:
            return [name for name, _ in read_backup(file, read_backup_key(self.key))]


@pytest.fixture(scope="module")
def fleet():
    with scratch() as folder:
        fleet = Fleet(folder)
        with running(fleet.hub, fleet.bonn, fleet.lyon):
            start_together(fleet.hub, fleet.bonn, fleet.lyon)
            yield fleet
            for site in (fleet.hub, fleet.bonn, fleet.lyon):
                assert "Traceback" not in site.log(), site.log()


def standing(site, asked=None):
    return next(row for row in (asked or site).get("/1/backups/fleet")["sites"] if row["name"] == site.name)


def listed(site):
    return [row["id"] for row in site.get("/1/backups")["backups"]]


def held(holder, name):
    return sorted(holder.state_dir.glob(f"backups/held/{name}.*/*.backup"))


def back_up(site):
    return site.json("backups", "now")["id"]


def test_a_new_site_backs_itself_up_without_its_samples(fleet):
    lyon = fleet.lyon
    set_up_features(lyon.config, load(lyon.config))
    key = lyon.identity_dir / "operator/backup.key"
    SampleStore(lyon.state_dir / "samples/visits").close()
    lyon.cli("reload")
    wait_for(lambda: standing(lyon)["held_at"] == ["bonn", "hub"], 60, "both hold it", [lyon])
    assert (standing(lyon)["state"], f"move {key}" in standing(lyon)["note"]) == ("at risk", True)
    key = key.rename(fleet.folder / "lyon.key")
    wait_for(lambda: standing(lyon)["state"] == "good", 30, "the key is safe", [lyon])
    with Path(lyon.admin.post("/1/backups/fetch", {"id": listed(lyon)[0]})["file"]).open("rb") as file:
        parts = [name for name, _ in read_backup(file, read_backup_key(key))]
    assert "state/atoll.db" in parts
    assert not [name for name in parts if "samples" in name or "backup.key" in name]

    (lyon.identity_dir / "default-backup-recipient").unlink()  # as on a new disk
    made = lyon.json("backups", "now")
    assert (made["state"], "its key may be lost" in made["note"]) == ("at risk", True)

    lyon.configure(fleet.hidden)
    lyon.cli("reload")
    for folder in (lyon.state_dir / "samples/visits", *fleet.folder.glob("**/backups/held/lyon.*")):
        shutil.rmtree(folder)
    shutil.rmtree(lyon.state_dir / "backups/own")


def test_one_setting_backs_the_only_hub_up_to_shops_behind_nat(fleet):
    hub = fleet.hub
    assert "backups.recipients is not set" in hub.cli("backups", "now", ok=False).stderr
    assert standing(hub)["state"] == "off"
    (hub.identity_dir / "several-pieces").write_bytes(os.urandom(700_000))
    shutil.copy(hub.identity_dir / "admin.key", hub.identity_dir / "admin.old")
    fleet.turn_on(hub)
    wait_for(lambda: standing(hub)["held_at"] == ["bonn", "lyon"], 60, "both hold it", [hub])
    assert "bonn" in fleet.lyon.cli("backups", "list", "--all").stdout
    assert listed(fleet.bonn) == []

    older, newer = back_up(hub), back_up(hub)
    assert listed(hub) == [newer, older]
    assert len(held(fleet.bonn, "hub")) == len(held(fleet.lyon, "hub")) == 2


def test_age_opens_a_fetched_backup_which_has_no_private_key(fleet):
    file = fleet.folder / "fetched.backup"
    fleet.hub.cli("backups", "fetch", listed(fleet.hub)[0][:8], str(file))
    assert read_stored_backup(file, fleet.root).backup.identity.claims.name == "hub"
    plain = subprocess.check_output(["age", "--decrypt", "--identity", fleet.key, file])
    with tarfile.open(fileobj=io.BytesIO(plain)) as archive:
        parts = {entry.name: archive.extractfile(entry).read() for entry in archive}
    assert {"atoll.toml", "state/atoll.db", "state/identity/chain.pem", "state/identity/root.pem"} <= parts.keys()
    assert [name for name, content in parts.items() if b"PRIVATE KEY" in content] == []
    assert fleet.read_parts(file) == [*parts]


def test_a_damaged_copy_does_not_count_and_is_replaced(fleet):
    newest = listed(fleet.hub)[0]
    (copy,) = [path for path in held(fleet.bonn, "hub") if newest[:8] in path.name]
    intact = copy.read_bytes()
    copy.write_bytes(intact[::-1])
    wait_for(lambda: listed(fleet.hub) and copy.read_bytes() == intact, 30, "it is repaired", [fleet.hub])


@pytest.mark.prove
def test_a_holder_without_room_is_reported(fleet):
    fleet.bonn.configure(fleet.hidden + "[backups]\nhold_mib = 1\n")
    fleet.bonn.cli("reload")
    made = fleet.hub.json("backups", "now")
    assert (made["state"], made["held_at"]) == ("at risk", ["lyon"])
    assert "hold_mib" in made["note"]
    fleet.bonn.configure(fleet.hidden)
    fleet.bonn.cli("reload")


def test_an_only_copy_is_backed_up_within_its_residency_or_named_as_lacking(fleet):
    hub, file = fleet.hub, fleet.folder / "notes.txt"
    file.write_text("".join(f"{os.urandom(500).hex()}\n" for _ in range(3000)))
    hub.cli("dataset", "push", str(file), "--sample", "line", "--sites", "hub", "--residency", "DE")
    shards = {f"state/blobs/{row['digest']}" for row in hub.get("/1/blobs")["blobs"]}

    before = {*listed(hub)}
    wait_for(lambda: "older than what only this site has: dataset notes" in standing(hub)["note"], 30, "at risk", [hub])
    wait_for(lambda: standing(hub)["state"] == "good", 90, "it is backed up without a command", [hub])
    (extra,) = {*listed(hub)} - before
    assert shards <= {*fleet.read_parts(Path(hub.admin.post("/1/backups/fetch", {"id": extra})["file"]))}

    def make():
        made = hub.json("backups", "now")
        parts = fleet.read_parts(Path(hub.admin.post("/1/backups/fetch", {"id": made["id"]})["file"]))
        return made["state"], made["held_at"], shards.intersection(parts), made["note"]

    assert make() == ("good", ["bonn"], shards, "")
    fleet.bonn.configure(fleet.hidden + "[backups]\nhold_mib = 3\n")
    fleet.bonn.cli("reload")
    *outcome, note = make()
    assert outcome == ["at risk", ["bonn", "lyon"], set()]
    assert "dataset notes" in note
    assert "do not fit into the room of the holders" in note
    assert hub.cli("backups", "now", ok=False).returncode == 1
    fleet.bonn.configure(fleet.hidden)
    fleet.bonn.cli("reload")
    hub.cli("dataset", "remove", "notes")


@pytest.mark.parametrize("kind", ["model", "dataset"])
def test_backups_abroad_go_when_the_residency_of_their_files_is_narrowed(fleet, kind):
    hub, lyon = fleet.hub, fleet.lyon
    if kind == "model":
        push = ("model", "push", str(times_model(fleet.folder, 2)), "--name", "double", "--version", "1", "--no-deploy")
    else:
        (fleet.folder / "memo.txt").write_text("one\ntwo\n")
        push = ("dataset", "push", str(fleet.folder / "memo.txt"), "--sample", "line", "--sites", "hub")
    fleet.turn_on(hub)
    before = {row["digest"] for row in hub.get("/1/blobs")["blobs"]}
    hub.cli(*push)
    files = {f"state/blobs/{row['digest']}" for row in hub.get("/1/blobs")["blobs"] if row["digest"] not in before}

    def count_with_files(holder):
        return sum(not files.isdisjoint(fleet.read_parts(path)) for path in held(holder, "hub"))

    back_up(hub)
    back_up(hub)
    assert count_with_files(lyon) == 2
    hub.cli(*push, "--residency", "DE")

    wait_for(lambda: not count_with_files(lyon), 20, "no backup abroad has the files", [hub, lyon])
    assert count_with_files(fleet.bonn)
    hub.cli(*(("model", "retire", "double:1", "--yes") if kind == "model" else ("dataset", "remove", "memo")))
    assert hub.json("backups", "now")["held_at"] == ["bonn", "lyon"]


def test_backups_stay_within_the_residency_of_the_data(fleet):
    dataset = f'[datasets.visits]\npath = "{fleet.folder}/visits"\nresidency = '
    fleet.turn_on(fleet.hub, dataset + '["DE"]')
    assert fleet.hub.json("backups", "now")["held_at"] == ["bonn"]
    assert not held(fleet.lyon, "hub")

    fleet.turn_on(fleet.lyon, dataset + '["FR"]')
    assert "be within FR" in fleet.lyon.cli("backups", "now", ok=False).stderr
    assert standing(fleet.lyon)["state"] == "none"
    assert held(fleet.hub, "lyon") == held(fleet.bonn, "lyon") == []


async def test_the_doctor_and_the_web_ui_show_the_last_good_backup(fleet, tmp_path):
    assert "UTC, held at bonn" in fleet.hub.cli("doctor", "--json", ok=False).stdout
    async with aiohttp.ClientSession() as http:
        browser = await Chromium.start(http, tmp_path)
        try:
            await browser.go(fleet.hub.json("ui", "--read-only")["url"])
            await browser.until("document.querySelector('nav').textContent.includes('Backups')")
            await browser.run("location.hash = '#/backups'")
            states = "[...document.querySelectorAll('.backups .badge')].map((badge) => badge.textContent).join()"
            assert await browser.until(states) == "none,off,good"
        finally:
            await browser.close()


def test_samples_go_only_if_the_file_allows_it_and_only_where_they_may_be(fleet):
    bonn = fleet.bonn
    SampleStore(bonn.state_dir / "samples/former").close()  # no setting says that these may leave the country
    for more, datasets, holders in (
        ("samples = false", [], ["hub", "lyon"]),
        ('[fleet]\ndelegate = ["backups"]', [], ["hub", "lyon"]),
        ('sites = ["lyon"]', [], ["lyon"]),
        ("", ["former"], ["hub"]),
    ):
        fleet.turn_on(bonn, more)
        made = bonn.json("backups", "now")
        assert (made["datasets"], made["held_at"]) == (datasets, holders)
        assert ("lacks the samples of former" in made["note"]) == (holders == ["lyon"])
        file = Path(bonn.admin.post("/1/backups/fetch", {"id": made["id"]})["file"])
        assert ("state/samples/former/samples.db" in fleet.read_parts(file)) == bool(datasets)


def test_samples_without_room_keep_nothing_else_from_its_backup(fleet):
    hub, lyon = fleet.hub, fleet.lyon
    with closing(SampleStore(hub.state_dir / "samples/large")) as store:
        store.add(Sample("one", wall_s(), "random", file="one.jpg"), os.urandom(4 << 20))
    fleet.turn_on(fleet.bonn, "hold_mib = 4")
    fleet.turn_on(hub)
    made = hub.json("backups", "now")
    shutil.rmtree(hub.state_dir / "samples/large")
    fleet.turn_on(fleet.bonn)
    assert (made["state"], made["datasets"], made["held_at"]) == ("at risk", [], ["bonn", lyon.name])
    assert "lacks the samples of large" in made["note"]
    fleet.turn_on(hub, f'[datasets.visits]\npath = "{fleet.folder}/visits"\nresidency = ["DE"]')
    assert hub.json("backups", "now")["held_at"] == ["bonn"]


def test_damaged_samples_are_reported_and_keep_nothing_else_from_its_backup(fleet):
    folder = fleet.bonn.state_dir / "samples/broken"
    SampleStore(folder).close()
    with (folder / "samples.db").open("r+b") as database:
        database.write(bytes(4096))
    made = fleet.bonn.json("backups", "now")
    shutil.rmtree(folder)
    assert (made["state"], made["datasets"]) == ("at risk", ["former"])
    assert "samples of broken, which are damaged" in made["note"]


def test_a_changed_settings_file_is_backed_up_without_a_command(fleet):
    before = listed(fleet.bonn)[0]
    fleet.turn_on(fleet.bonn, 'samples = true\n[log]\nlevel = "debug"')
    wait_for(lambda: listed(fleet.bonn)[0] != before, 60, "a new backup", [fleet.bonn])


@pytest.mark.root
def test_a_missing_full_or_unmounted_folder_does_not_count(fleet):
    lyon, disk = fleet.lyon, fleet.folder / "disk"
    fleet.turn_on(lyon, f'folder = "{disk}"')
    assert "mount its disk" in lyon.cli("backups", "now", ok=False).stderr
    disk.mkdir()
    assert lyon.json("backups", "now")["state"] == "at risk"
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", disk], check=True)
    try:
        ids = [back_up(lyon) for _ in range(3)]
        assert standing(lyon)["state"] == "good"
        (disk / "filler").write_bytes(bytes(shutil.disk_usage(disk).free))
        assert "No space left" in lyon.cli("backups", "now", ok=False).stderr
        assert [stored.backup.digest.hex() for stored in find_backups(disk, fleet.root, "lyon")] == [ids[2], ids[1]]
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)
    assert "is not mounted" in lyon.cli("backups", "now", ok=False).stderr
    assert standing(lyon)["state"] == "none"


def test_backups_repeat_without_a_command(fleet):
    lyon, folder = fleet.lyon, fleet.folder / "often"
    folder.mkdir()
    lyon.configure(
        fleet.hidden + fleet.setting.replace("every_hours = 744", f'every_hours = 0.001\nfolder = "{folder}"')
    )
    lyon.cli("reload")
    wait_for(lambda: len(find_backups(folder, fleet.root, "lyon")) == 2, 60, "two backups", [lyon])


def test_a_metered_site_waits_for_its_hours_and_holds_nothing_unasked(fleet):
    hub, lyon = fleet.hub, fleet.lyon
    hour = (time.localtime().tm_hour + 12) % 24
    lyon.stop()
    link = f'[membership]\nlink = "metered"\ntransfers = "{hour:02}:00-{hour:02}:30"\n'
    lyon.configure(fleet.hidden + fleet.setting + link)
    lyon.start().wait_ready()
    wait_for(lambda: "hours for transfers" in standing(lyon)["note"], 60, "it waits", [lyon])
    assert not held(hub, "lyon")
    assert "hub" in lyon.json("backups", "now")["held_at"]
    lyon.configure(fleet.hidden + fleet.setting + link + '[log]\nlevel = "debug"\n')
    lyon.cli("reload")
    wait_for(lambda: "settings have changed since" in standing(lyon)["note"], 60, "it says what is missing", [lyon])

    fleet.turn_on(hub, 'sites = ["lyon"]')
    assert "hours for transfers" in hub.cli("backups", "now", ok=False).stderr
    fleet.turn_on(hub)
    made = hub.json("backups", "now")
    assert (made["state"], made["held_at"]) == ("good", ["bonn"])


def test_neither_a_damaged_database_nor_an_empty_successor_displaces_good_backups(fleet):
    hub, bonn = fleet.hub, fleet.bonn
    good = {back_up(bonn), back_up(bonn)}

    def start_and_back_up():
        bonn.start().wait_ready()
        wait_for(lambda: standing(bonn)["state"] == "good", 60, "it is backed up", [bonn, hub])
        later = {back_up(bonn), back_up(bonn)}
        assert good | later <= {*listed(bonn)}

    bonn.stop()
    wait_for(lambda: standing(bonn, asked=hub)["state"] == "offline", 30, "its holder answers for it", [hub])
    with (bonn.state_dir / "atoll.db").open("r+b") as database:
        database.write(bytes(4096))
    start_and_back_up()

    bonn.stop()
    hub.cli("site", "revoke", "bonn", "--yes")
    shutil.rmtree(bonn.state_dir)
    bonn.cli("join", token_for(hub, "bonn"))
    start_and_back_up()
    assert bonn.admin.post("/1/backups/fetch", {"id": min(good)})["is_revoked"]


def test_a_retirement_warns_of_the_backups_that_only_that_site_holds(fleet):
    fleet.turn_on(fleet.hub, 'sites = ["bonn"]')
    assert fleet.hub.json("backups", "now")["held_at"] == ["bonn"]
    done = fleet.hub.cli("site", "retire", "bonn", "--yes", "--grace", "1s")
    assert "only bonn holds the last backup of hub" in done.stderr
    assert "switch its machine off" not in done.stdout
