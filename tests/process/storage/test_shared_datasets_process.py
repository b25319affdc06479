"""Shared datasets on real sites: three in Germany, one outside the residency, and one of an earlier release."""

import asyncio
import json
import os
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from daemon_cluster import (
    Daemon,
    has_finished,
    make_founder,
    make_member,
    running,
    scratch,
    start_together,
    that_met,
    wait_for,
)
from laptop import invited, takes_logins
from released_sites import RELEASE_0_5, released_program
from safetensors.numpy import load_file

from agent.client import Client
from agent.daemon.datasets.holder_replacement import MEMORY_KEY, StandInMemory
from agent.drivers.database.store import Store
from agent.drivers.system.clock import wall_s
from agent.foundation.database_write_requests import Put
from agent.logic.datasets.stand_ins import ABSENCE_S
from agent.wire.messagepack_codec import pack

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

SEQUENCE, ROWS, VAL_ROWS = 2048, 320, 4
SHARD_BYTES = 64 << 10
CACHE_BYTES = 6 * SHARD_BYTES
TRAINS = '[training]\nthreads = 1\n[training.shared]\ncode = "signers"\n'
COUNTING = f"""
import torch

def model():
    return torch.nn.Embedding.from_pretrained(torch.zeros({ROWS + VAL_ROWS}, 1), freeze=False)

def example():
    return torch.zeros(1, dtype=torch.int64)

def load(table):
    assert (table["tokens"] == table["tokens"][:, :1]).all()
    return table["tokens"][:, 0]

def evaluate(net, data):
    return {{"loss": net(data).sum().item()}}

def train(net, data, run):
    for numbers in run.batches(data):
        net.weight.data[numbers] += 1
"""


@pytest.fixture(scope="module")
def sites() -> Iterator[dict[str, Daemon]]:
    with scratch() as folder:
        every = {name: Daemon(folder, name, TRAINS) for name in ("hub", "north", "west", "far", "old")}
        make_founder(every["hub"])
        for name in ("north", "west", "far", "old"):
            make_member(every["hub"], every[name], "US" if name == "far" else "DE")
        takes_logins(every["hub"], TRAINS)
        every["west"].configure(f"{TRAINS}[storage]\nshard_cache_bytes = {CACHE_BYTES}")
        every["old"].configure()
        every["old"].program = released_program(folder / "released", RELEASE_0_5)
        with running(*every.values()):
            start_together(*every.values())
            yield every


@pytest.fixture(scope="module")
def tokens(tmp_path_factory) -> Path:
    """As nanoGPT leaves it. Each token of a sample is the sample's number."""
    folder = tmp_path_factory.mktemp("data") / "Corpus"
    folder.mkdir()
    numbers = np.repeat(np.arange(ROWS + VAL_ROWS, dtype=np.uint16), SEQUENCE)
    numbers[: ROWS * SEQUENCE].tofile(folder / "train.bin")
    numbers[ROWS * SEQUENCE :].tofile(folder / "val.bin")
    (folder / "input.txt").write_text("To be, or not to be")
    (folder / "readme.md").write_text("Shakespeare")
    return folder


def push(site: Daemon, tokens: Path, *words: str, ok: bool = True):
    flags = "--dtype", "uint16", "--sequence", str(SEQUENCE)
    return site.cli("dataset", "push", str(tokens), *flags, *words, ok=ok)


def admin_key(sites) -> tuple[str, str]:
    return "--admin-key", str(sites["hub"].identity_dir / "admin.key")


def shards_at(site: Daemon, name: str = "corpus") -> list[dict]:
    rows = site.get("/1/blobs")["blobs"]
    return [row for row in rows if any(text.startswith(f"dataset {name}") for text in row["names"])]


def job_file(site: Daemon, **keys) -> str:
    keys = {"name": "count", "code": "count.py", "dataset": "shared:corpus", "batch": 8, "round_steps": 4, **keys}
    (site.folder / "count.py").write_text(COUNTING)
    (path := site.folder / "count.toml").write_text("\n".join(f"{key} = {json.dumps(keys[key])}" for key in keys))
    return str(path)


def lines(folder: Path, name: str, count: int) -> Path:
    (path := folder / name).write_text("".join(f'{{"text": "{os.urandom(500).hex()}"}}\n' for _ in range(count)))
    return path


def test_a_push_ends_with_complete_copies_within_the_residency(sites, tokens):
    hub = sites["hub"]
    assert "no shared datasets" in hub.cli("dataset", "list").stdout
    done = push(hub, tokens, "--residency", "DE", "--sites", "hub,north")
    assert f"{ROWS} for training and {VAL_ROWS} for validation" in done.stdout
    assert "complete copies are at hub, north" in done.stdout
    assert "not tokens: input.txt\n" in done.stderr
    shown = wait_for(lambda: sites["far"].json("dataset", "show", "corpus"), 30, "far hears of it")
    assert (shown["shards"], shown["sequence"], shown["residency"]) == (21, SEQUENCE, ["DE"])
    assert shown["readers"] == []
    assert "readers    only the admins\n" in hub.cli("dataset", "show", "corpus").stdout
    assert [(copy["site"], copy["state"]) for copy in shown["copies"]] == [("hub", "complete"), ("north", "complete")]
    assert {tuple(row["residency"]) for row in shards_at(sites["north"])} == {("DE",)}
    assert not sites["far"].get("/1/blobs")["blobs"]
    assert not sites["west"].get("/1/blobs")["blobs"]
    assert not hub.json("blobs", "collect")["removed"]
    sent = [row for row in hub.json("audit", "report")["sent"] if row["content"] == "dataset"]
    assert [(row["name"], row["of"]) for row in sent] == [("north", f"corpus:{shown['version']}")]
    assert sent[0]["bytes"] >= shown["bytes"]


def test_a_site_of_an_earlier_release_passes_the_document_on(sites):
    old = sites["old"]
    wait_for(lambda: [row["kind"] for row in old.get("/1/documents")["documents"]] == ["dataset"], 30, "it has it")
    assert "knows no shared datasets" in old.cli("dataset", "list", ok=False).stderr
    assert "ERROR" not in old.log()


def test_mistakes_are_explained_before_anything_is_published(sites, tokens):
    hub = sites["hub"]
    assert "it is outside DE" in push(hub, tokens, "--sites", "far", ok=False).stderr
    assert "it runs an older" in push(hub, tokens, "--sites", "old", ok=False).stderr
    unreadable = "dataset", "push", str(tokens), *admin_key(sites)  # without --dtype
    assert "push it at a site within" in sites["far"].cli(*unreadable, ok=False).stderr, "before the files are read"
    assert not sites["far"].get("/1/blobs")["blobs"]
    for keys, expected in (
        ({"dataset": "shared:corpsu"}, "did you mean 'corpus'?"),
        ({"dataset": "corpus"}, 'write dataset = "shared:corpus"'),
        ({"residency": ["DE", "US"]}, 'write residency = ["DE"]'),
    ):
        refused = hub.cli("job", "submit", job_file(hub, **keys), ok=False)
        assert refused.returncode
        assert expected in refused.stderr
    assert not hub.json("job", "list")["jobs"]


def test_a_push_that_meets_a_damaged_line_goes_on_after_it_is_mended(sites, tmp_path):
    hub, file = sites["hub"], lines(tmp_path, "notes.jsonl", 1500)
    good = file.read_text()
    file.write_text(good + '{"text": "cut')
    refused = hub.cli("dataset", "push", str(file), "--keep-order", ok=False)
    assert "notes.jsonl line 1501 is not valid JSON" in refused.stderr
    assert [row["name"] for row in hub.json("dataset", "list")["datasets"]] == ["corpus"]
    folder = hub.state_dir / "blobs/data"
    arrived = {row["digest"]: (folder / row["digest"]).stat().st_ino for row in shards_at(hub, "notes")}
    assert len(arrived) > 10
    file.write_text(good)
    shown = Client(hub.config, quiet=True).push_dataset(file, copies=1, keep_order=True)
    assert (shown["train_samples"], shown["val_samples"], shown["holders"]) == (1425, 75, ["hub"])
    assert arrived == {digest: (folder / digest).stat().st_ino for digest in arrived}


def test_the_only_copy_is_known_and_can_be_handed_over(sites):
    hub, west = sites["hub"], sites["west"]

    def only_copies(site: str = "hub") -> list[str]:
        rows = west.get("/1/holdings", operation="retire", name=site)["holdings"]
        return [name.partition(":")[0] for row in rows if row["kind"] == "only_dataset_copies" for name in row["names"]]

    wait_for(lambda: only_copies() == ["notes"], 30, "only the hub has the notes")
    assert "complete copies are at far" in hub.cli("dataset", "keep", "notes", "--sites", "far").stdout
    assert not only_copies()
    wait_for(lambda: only_copies("far") == ["notes"], 30, "what the hub still has is only a cache")
    refusal = hub.cli("site", "retire", "far", "--grace", "1s", ok=False).stderr
    assert "data be lost without far" in refusal
    assert "atoll dataset keep" in refusal
    hub.cli("dataset", "remove", "notes")
    for site in (hub, sites["far"]):
        wait_for(lambda site=site: not shards_at(site, "notes"), 30, "nothing names them")
        assert len(site.json("blobs", "collect")["removed"]) > 20
    assert "it was removed" in hub.cli("dataset", "show", "notes", ok=False).stderr


def test_a_holder_without_its_index_keeps_the_shards(sites, tmp_path):
    north, file = sites["north"], lines(tmp_path, "last.jsonl", 300)
    push_again = "dataset", "push", str(file), "--sites", "north", "--residency", "DE", *admin_key(sites)
    version = north.json(*push_again)["version"]
    folder = north.state_dir / "blobs/data"
    (index,) = folder.glob(f"{version}*")
    shards = {row["digest"] for row in shards_at(north, "last")} - {index.name}
    north.stop()
    index.unlink()
    north.start().wait_ready()

    def shown() -> dict:
        return north.get("/1/datasets/last/copies")["copies"][0]

    wait_for(lambda: shown()["state"] == "failing", 30, "the index is missed", [north])
    assert shards.isdisjoint(north.json("blobs", "collect")["removed"])
    later = north.admin.post_bytes("/1/blobs", b"no shard", 30)["digest"]
    assert [row["digest"] for row in north.get("/1/blobs")["blobs"] if row["standing"] == "unnamed"] == [later]
    assert "lacks the dataset's index" in shown()["reason"]
    assert "complete copies are at north" in north.cli(*push_again).stdout
    north.cli("dataset", "remove", "last", *admin_key(sites))
    wait_for(lambda: not shards_at(north, "last"), 30, "nothing names them")
    assert shards <= {*north.json("blobs", "collect")["removed"]}


def test_a_push_after_a_removal_keeps_the_residency_and_warns_of_long_integers(sites, tmp_path):
    hub, file = sites["hub"], tmp_path / "wagons.jsonl"
    file.write_text('{"wagon": 318045671234}\n' * 2)
    for words, expected in ((("--residency", "DE"), "DE"), ((), "DE"), (("--residency", "any"), "any jurisdiction")):
        done = hub.cli("dataset", "push", str(file), "--sites", "hub", *words)
        assert f" for {expected}: " in done.stdout
        assert 'set types = { wagon = "int64" }' in done.stderr
        hub.cli("dataset", "remove", "wagons")


def test_a_publisher_pushes_her_own_names_from_a_laptop(sites, tmp_path):
    laptop = invited(sites["hub"], "dana", "--models", "dana-*", "--jobs")
    file = lines(tmp_path, "chat.jsonl", 20)
    assert "may not change the dataset corpus" in laptop.refusal("dataset", "push", file, "--name", "corpus")
    assert "may not change the dataset corpus" in laptop.refusal("dataset", "remove", "corpus")
    shown = laptop.json("dataset", "push", file, "--name", "dana-chat", "--residency", "DE")
    assert sorted(copy["site"] for copy in shown["copies"] if copy["state"] == "complete") == ["hub", "north", "west"]
    assert shown["columns"] == [{"name": "text", "kind": "text"}]
    for name in ("dana-chat", "dana-other"):
        assert "may not lift a residency" in laptop.refusal(
            "dataset", "push", file, "--name", name, "--residency", "any"
        )
    laptop.cli("dataset", "remove", "dana-chat")
    assert "change dataset dana-chat" in json.dumps(sites["hub"].json("audit", "report")["commands"])
    assert "refused" not in sites["old"].log()


def test_a_holder_mends_a_damaged_shard(sites):
    north = sites["north"]
    digest = max(shards_at(north), key=lambda row: row["bytes"])["digest"]
    path = north.state_dir / "blobs/data" / digest
    good = path.read_bytes()
    path.chmod(0o600)
    path.write_bytes(b"x" + good[1:])
    assert not north.admin.post("/1/blobs/verify", {"digest": digest})["is_sound"]
    wait_for(lambda: path.read_bytes() == good, 30, "it is fetched again", [north])


def test_a_job_keeps_its_version_and_outlasts_the_site_of_the_push(sites, tokens):
    hub, north, west = sites["hub"], sites["north"], sites["west"]
    first = hub.json("dataset", "show", "corpus")["version"]
    job = north.json("job", "submit", job_file(north, epochs=1), *admin_key(sites))["id"]
    wait_for(lambda: hub.json("dataset", "show", "corpus")["jobs"] == [job], 30, "the hub knows of the job")
    north.cli("job", "pause", job, *admin_key(sites))
    hub.cli("dataset", "push", str(tokens), "--dtype", "uint16", "--sequence", "100", "--shard-mib", "1")
    rows = hub.json("dataset", "list")["datasets"]
    assert [(row["state"], row["residency"], row["jobs"]) for row in rows] == [
        ("current", ["DE"], []),
        ("replaced", ["DE"], [job]),
    ]
    hub.crash()
    north.stop()
    north.start().wait_ready()
    north.cli("blobs", "collect")
    assert len(shards_at(north, f"corpus:{first}")) == 22
    north.cli("job", "resume", job, *admin_key(sites))
    cached, sizes = {}, []

    def watch() -> bool:
        rows = [row for row in shards_at(west, f"corpus:{first}") if row["bytes"] > 2000]
        sizes.append(sum(row["bytes"] for row in rows))
        cached.update({row["digest"]: row["bytes"] for row in rows})
        return has_finished(north.listed_job(job))

    wait_for(watch, 180, "the job ends", [north, west])
    assert max(sizes) <= CACHE_BYTES < sum(cached.values()) < ROWS * SEQUENCE * 2
    north.cli("job", "result", job, "--out", str(north.folder / "result"))
    (counts,) = load_file(north.folder / "result/final.safetensors").values()
    assert counts[:ROWS].min() > 0
    assert not counts[ROWS:].any()
    assert not sites["far"].get("/1/blobs")["blobs"]
    wait_for(lambda: not shards_at(north, f"corpus:{first}"), 30, "the old version is released", [north])
    wait_for(lambda: "has 1 of its 2 holders; off or gone: hub" in north.cli("doctor", ok=False).stdout, 60, "doctor")
    shown = north.json("dataset", "keep", "corpus", "--copies", "2", *admin_key(sites))
    assert [(copy["site"], copy["state"]) for copy in shown["copies"]] == [("north", "complete"), ("west", "complete")]


def test_without_holders_a_job_uses_caches_or_says_what_it_waits_for(sites, tokens, tmp_path):
    north, west, far, key = sites["north"], sites["west"], sites["far"], admin_key(sites)

    def submit(dataset: str, **keys) -> str:
        file = job_file(north, dataset=f"shared:{dataset}", residency=["DE"], **keys)
        return north.json("job", "submit", file, *key)["id"]

    west.stop()
    for shift, name in enumerate(("cached", "lost"), 1):
        for file in tokens.glob("*.bin"):  # in another order, so that no site has one of the shards
            np.roll(np.fromfile(file, np.uint16), shift * SEQUENCE).tofile(tmp_path / file.name)
        push(far, tmp_path, "--name", name, "--sites", "far", "--residency", "any", *key)
    wait_for(lambda: len(north.json("dataset", "list")["datasets"]) == 3, 30, "north hears of them")
    jobs = submit("cached", epochs=1, round_steps=20, sites_min=1), submit("lost", rounds=1, sites_min=1)
    wait_for(lambda: all(has_finished(north.listed_job(job)) for job in jobs), 90, "north fills its cache", [north])
    far.stop()
    west.start().wait_ready()
    assert not shards_at(west, "cached")

    going, waiting = submit("cached", rounds=2, sites_min=2), submit("lost", epochs=1, sites_min=2)
    wait_for(lambda: has_finished(north.listed_job(going)), 90, "west trains on north's shards", [north, west])
    assert shards_at(west, "cached")
    reason = ": a file of the shared dataset cannot be fetched"
    wait_for(lambda: reason in north.cli("job", "list").stdout, 90, "the job says why", [north, west])
    shown = north.cli("job", "show", waiting).stdout
    assert "start a site that atoll dataset show lists" in shown
    assert "WARNING: far: no holder of dataset lost" in shown


async def note_absence_of_a_day(site: Daemon, holder: bytes) -> None:
    store = await Store.open(site.state_dir / "atoll.db")
    memory = StandInMemory(absent_since=((holder, wall_s() - ABSENCE_S),))
    await store.commit([Put("meta", {"key": MEMORY_KEY, "value": pack(memory)})])
    await store.close()


def test_a_dead_holder_is_replaced_within_the_residency_until_it_returns(tmp_path):
    with that_met({"hub": "DE", "north": "DE", "west": "DE", "far": "US"}) as (hub, north, west, far):
        file = lines(tmp_path, "notes.jsonl", 200)
        hub.cli("dataset", "push", str(file), "--residency", "DE", "--sites", "hub,north")
        wait_for(lambda: all(site.get("/1/datasets")["datasets"] for site in (west, far)), 30, "all know it")
        holder = bytes.fromhex(north.get("/1/status")["site"])
        north.crash()
        for site in (far, west):
            site.stop()
            asyncio.run(note_absence_of_a_day(site, holder))
            site.start().wait_ready()

        def complete() -> set[str]:
            return {
                copy["site"] for copy in hub.get("/1/datasets/notes/copies")["copies"] if copy["state"] == "complete"
            }

        def is_kept_only_at(name: str) -> bool:
            rows = hub.get("/1/holdings", operation="retire", name=name)["holdings"]
            return any(row["kind"] == "only_dataset_copies" for row in rows)

        wait_for(lambda: complete() == {"hub", "west"}, 90, "west stands in", [west])
        assert not far.get("/1/blobs")["blobs"]
        west.stop()
        wait_for(lambda: is_kept_only_at("hub"), 30, "the hub has the only copy")
        west.start().wait_ready()
        wait_for(lambda: not is_kept_only_at("hub"), 60, "the copy is no mere cache after a restart", [west])

        north.start().wait_ready()
        wait_for(lambda: complete() == {"hub", "north"}, 60, "the holder is back", [north])
