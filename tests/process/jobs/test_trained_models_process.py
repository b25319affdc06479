"""The examples of a table and of photos: from raw files at two sites to an application's curl.

Each is compared with plain PyTorch on the pooled data. Two more sites have no data and approve no code; one runs 0.1.
"""

import csv
import json
import runpy
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from daemon_cluster import ROOT, Daemon, that_met, wait_for
from huggingface_hub import hf_hub_download
from PIL import Image
from preloaded import preloaded
from released_sites import released_program
from safetensors.torch import load_file
from torch import nn

from tests.effort import PROVES

pytestmark = [pytest.mark.process, pytest.mark.timeout(1800)]

PHOTOS = 80 if PROVES else 8
"""Of each class at each site."""
SCENES = ["blossom", "lake", "leaves", "temple", "trees"]
RISKS, SMOKING = ["low", "medium", "high"], ["never", "former", "daily"]
NUMBERS = ["age", "bmi", "platelets"]


@pytest.fixture(scope="module")
def work(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("examples")
    for name in ("table", "photos"):
        shutil.copytree(ROOT / "examples" / name, folder / name)
        words = [str(folder / name / "make_data.py"), str(folder), str(PHOTOS)]
        done = preloaded(for_sites=True).run(words, "", "", 500)
        assert done.returncode == 0, done.stderr
    return folder


@pytest.fixture(scope="module")
def sites(work: Path) -> Iterator[list[Daemon]]:
    def bind(site: Daemon) -> None:
        if site.name == "old":
            site.program = released_program(work / "released")
        if number := {"north": 1, "south": 2}.get(site.name):
            site.configure(
                f'[datasets.visits]\npath = "{work}/visits-{number}.csv"\ncode = "signers"\nstatistics = ["*"]\n'
                f'[datasets.photos]\npath = "{work}/photos-{number}"\ncode = "signers"\n'
                "[training]\nthreads = 1\n[serving.code]\nprocesses = 1"
            )

    with that_met({"north": "DE", "south": "IT", "shop": "FR", "old": "ES"}, bind) as found:
        yield found


def trained(sites: list[Daemon], job_file: Path) -> dict:
    """Run a job; return its id and the digest of its code when every site serves its model."""
    submitted = sites[0].json("job", "submit", str(job_file))
    job = submitted["id"]
    wait_for(lambda: sites[0].listed_job(job)["state"] in ("finished", "failed"), 500, "the job ends", sites)
    shown = sites[0].get(f"/1/jobs/{job}")
    assert shown["state"] == "finished", shown
    name, version = shown["published"].split(":")
    wait_for(lambda: all(site.model(name, version)["state"] == "ready" for site in sites), 100, "served", sites)
    return submitted


def curl(site: Daemon, path: str, *words: str) -> tuple[int, object]:
    url = f"http://{site.http}/v2/models/{path}"
    command = ["curl", "-s", "--noproxy", "*", "-w", "\n%{http_code}", url, *words]
    body, _, status = subprocess.run(command, capture_output=True, text=True, check=True).stdout.rpartition("\n")
    return int(status), json.loads(body)


def pooled(model: nn.Module, inputs, targets, *, epochs: int, batch: int, rate: float) -> nn.Module:
    optimizer = torch.optim.SGD(model.parameters(), rate)
    for _ in range(epochs):
        for rows in torch.randperm(len(targets)).split(batch):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(inputs[rows]), targets[rows]).backward()
            optimizer.step()
    return model


def visits(*paths: Path) -> list[dict]:
    rows = [row for path in paths for row in csv.DictReader(path.read_text().splitlines())]
    return [row | {name: float(row[name]) if row[name] else None for name in NUMBERS} for row in rows]


def columns(rows: list[dict]) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    numbers = torch.tensor([[torch.nan if row[name] is None else row[name] for name in NUMBERS] for row in rows])
    smoking = torch.eye(3)[[SMOKING.index(row["smoking"]) for row in rows]]
    return numbers, smoking, torch.tensor([RISKS.index(row["risk"]) for row in rows])


def test_a_table_answers_by_names_at_a_site_that_runs_no_code(sites: list[Daemon], work: Path) -> None:
    trained(sites, work / "table/job.toml")
    shop, new = sites[2], visits(work / "new.csv")
    (work / "rows.json").write_text(json.dumps([{**row, "risk": None} for row in new]))
    status, answers = wait_for(
        lambda: (found := curl(shop, "risk/ask", "-d", f"@{work}/rows.json"))[0] == 200 and found
    )
    accuracy = sum(answer["class"] == row["risk"] for answer, row in zip(answers, new, strict=True)) / len(new)

    torch.manual_seed(1)
    numbers, smoking, targets = columns(visits(work / "visits-1.csv", work / "visits-2.csv"))
    mean = numbers.nanmean(0)
    deviation = (numbers - mean).square().nanmean(0).sqrt()

    def prepared(numbers: torch.Tensor, smoking: torch.Tensor) -> torch.Tensor:
        return torch.cat([((numbers - mean) / deviation).nan_to_num(0), smoking], 1)

    model = nn.Sequential(nn.Linear(6, 16), nn.ReLU(), nn.Linear(16, 3))
    pooled(model, prepared(numbers, smoking), targets, epochs=10, batch=32, rate=0.05)
    numbers, smoking, targets = columns(new)
    reference = (model(prepared(numbers, smoking)).argmax(1) == targets).float().mean().item()
    print(f"table: {accuracy:.4f} by curl, {reference:.4f} pooled, on {len(new)} new rows")  # noqa: T201 - the figures of the manual
    assert reference > 0.8
    assert accuracy >= reference - 0.01

    row = next(at for at, sample in enumerate(new) if None not in sample.values())
    cells = new[row] | {"smoking": SMOKING.index(new[row]["smoking"])}
    tensor = json.dumps([[cells[name] for name in sorted([*NUMBERS, "smoking"])]])
    status, scores = curl(shop, "risk/ask", "-d", tensor)
    assert (status, scores[0]) == (200, pytest.approx([*answers[row]["probabilities"].values()], abs=1e-5))
    assert curl(sites[3], "risk/ask", "-d", tensor) == (200, scores)
    status, told = curl(shop, "risk/ask", "-d", '{"age": 61, "bni": 27.5}')
    assert (status, "did you mean 'bmi'?" in told["error"]) == (400, True)
    assert (
        json.loads(shop.cli("infer", "risk", "age=90", "bmi=", "platelets=4e5", "smoking=daily").stdout)["class"]
        == "high"
    )
    assert [listed["name"] for listed in shop.get("/1/models")["models"]] == ["risk"]

    for site in sites[:3]:
        site.cli("model", "unload", "risk")
    row = ("-d", json.dumps(new[0]))
    wait_for(lambda: curl(shop, "risk/ask", *row)[1]["class"] == answers[0]["class"], 60, "0.1 serves it", sites)


CHANGE = """
import torch
def model():
    return torch.nn.Linear(1, 1)
def load(table):
    return table["bmi"].nan_to_num(25)[:, None] / 25, table["age"], table["platelets"].nan_to_num(0)
def train(model, data):
    pass
def evaluate(model, data):
    return {"values": data[1] + model(data[0])[:, 0], "targets": data[2]}
"""


def test_names_that_the_sites_refute_are_not_published(sites: list[Daemon], work: Path) -> None:
    """The code has no example either, and sites without data may be elected first."""
    (work / "change.py").write_text(CHANGE)
    (work / "change.toml").write_text(
        'name = "change"\ncode = "change.py"\ndataset = "visits"\npublish = "change"\nrounds = 1\n'
        "publish_if_worse = true"  # it does not train, and its random weight may be near 0
    )
    submitted = trained(sites, work / "change.toml")
    shown = sites[0].cli("job", "show", submitted["id"]).stdout
    assert "RAW OUTPUTS" in shown
    assert "define predict" in shown
    assert "for all held-out rows of 2 sites" in shown
    status, answer = wait_for(lambda: (found := curl(sites[2], "change/ask", "-d", '{"bmi": 30}'))[0] == 200 and found)
    assert (status, torch.tensor(answer).shape) == (200, (1, 1))


def test_photos_are_answered_where_the_code_is_approved(sites: list[Daemon], work: Path) -> None:
    weights = Path(hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors"))
    shutil.copy(weights, work / "photos/model.safetensors")
    submitted = trained(sites, work / "photos/job.toml")
    north, south, shop, old = sites
    new, digest, load = (sorted(work.glob("new/*/*.jpg")), submitted["code"][:12], f"{submitted['id']}-load")
    photo = ("--data-binary", f"@{new[0]}")

    wait_for(
        lambda: all(member.model("scenes", load)["state"] == "refused" for member in sites[:3]), 60, "refused", sites
    )
    status, told = curl(shop, "scenes/ask", *photo)
    assert (status, f"atoll code approve {digest}" in told["error"]) == (503, True)
    (work / "tensor.json").write_text(json.dumps(torch.zeros(1, 3, 96, 96).tolist()))
    for site in (shop, old):
        assert curl(site, "scenes/ask", "-d", f"@{work}/tensor.json")[0] == 200

    south.cli("code", "approve", digest)
    wait_for(lambda: curl(shop, "scenes/ask", *photo)[0] == 200, 200, "south runs the code", sites)
    for site in (north, shop):
        assert not any("job_load" in " ".join(child.cmdline()) for child in site.children())
    assert curl(shop, "scenes/ask", *photo, "-H", "Atoll-Residency: FR,IT")[0] == 200
    status, told = curl(shop, "scenes/ask", *photo, "-H", "Atoll-Residency: FR")
    assert (status, f"atoll code approve {digest}" in told["error"]) == (503, True), told
    assert curl(shop, "scenes/ask", "-d", "a text")[0] == 400
    (work / "cut.jpg").write_bytes(new[0].read_bytes()[:700])
    assert curl(shop, "scenes/ask", "-F", f"image=@{work}/cut.jpg")[0] == 400
    answers = [curl(shop, "scenes/ask", "-F", f"image=@{path}")[1] for path in new]
    accuracy = sum(answer["class"] == path.parent.name for answer, path in zip(answers, new, strict=True)) / len(new)

    torch.manual_seed(1)
    example = runpy.run_path(str(work / "photos/scenes.py"))
    body = example["backbone"]().eval()
    assert body.load_state_dict(load_file(weights), strict=False).missing_keys == []

    @torch.no_grad()
    def features(paths: list[Path]) -> tuple[torch.Tensor, torch.Tensor]:
        photos = torch.stack([example["plain"](Image.open(path)) for path in paths])
        return torch.cat([*map(body, photos.split(32))]), torch.tensor(
            [SCENES.index(path.parent.name) for path in paths]
        )

    head = pooled(nn.Linear(512, 5), *features(sorted(work.glob("photos-*/*/*.jpg"))), epochs=4, batch=16, rate=0.3)
    inputs, targets = features(new)
    reference = (head(inputs).argmax(1) == targets).float().mean().item()
    print(f"photos: {accuracy:.4f} by curl, {reference:.4f} pooled, on {len(new)} new photos")  # noqa: T201 - the figures of the manual
    assert accuracy >= (reference - 0.01 if PROVES else 0.7), "a point is less than one of the few photos"

    south.cli("code", "revoke", digest)
    wait_for(lambda: curl(shop, "scenes/ask", *photo)[0] == 503, 60, "the code is stopped", sites)


TEXTS = """
import torch
def model():
    return torch.nn.Linear(26, 3)
def load(table):
    counts = [[text.count(letter) for letter in "abcdefghijklmnopqrstuvwxyz"] for text in table["smoking"]]
    return torch.tensor(counts).float(), table["risk"]
"""
WITH_TIMM = """
import timm
def model():
    return timm.create_model("test_resnet", num_classes=5)
def load(table):
    return table.dataset(timm.data.create_transform(32, is_training=table.is_training))
"""


@pytest.mark.prove
def test_texts_are_answered_also_after_a_restart(sites: list[Daemon], work: Path) -> None:
    (work / "texts.py").write_text(TEXTS)
    (work / "texts.toml").write_text(
        'name = "texts"\ncode = "texts.py"\ndataset = "visits"\npublish = "texts"\nrounds = 1\n'
        f"classes = {{ risk = {json.dumps(RISKS)} }}"
    )
    submitted, shop = trained(sites, work / "texts.toml"), sites[2]
    shop.cli("code", "approve", submitted["code"][:12])
    shop.stop()
    shop.start().wait_ready()
    wait_for(lambda: curl(shop, "texts/ask", "-d", "daily")[0] == 200, 200, "answered", sites)
    never, daily = curl(shop, "texts/ask", "-d", '["never", "daily"]')[1]
    assert never["probabilities"]["high"] < daily["probabilities"]["high"]
    assert "goes with" in shop.cli("model", "retire", f"texts:{submitted['id']}-load", ok=False).stderr

    (work / "texts.py").write_text(TEXTS.replace("text.count", "text.lower().count"))
    (work / "texts.toml").write_text("publish_if_worse = true\n" + (work / "texts.toml").read_text())
    changed = sites[0].json("job", "submit", str(work / "texts.toml"))
    waiting = f"no site runs it, so version {submitted['id']} still responds"
    wait_for(lambda: "responds until" in shop.model("texts", changed["id"])["reason"], 300, "it waits", sites)
    wait_for(lambda: waiting in shop.cli("doctor", ok=False).stdout, 120, "the doctor tells", sites)
    for site in sites[:3]:
        assert curl(site, "texts/ask", "-d", "daily")[0] == 200
    shop.cli("code", "approve", changed["code"][:12])
    wait_for(lambda: curl(shop, "texts/available")[1].get("answered_by") == f"texts:{changed['id']}", 200, of=sites)
    assert curl(shop, "texts/ask", "-d", "daily")[0] == 200


@pytest.mark.prove  # it fetches packages from pip's index
def test_the_packages_of_the_job_prepare_a_photo(sites: list[Daemon], work: Path) -> None:
    (work / "timm_job.py").write_text(WITH_TIMM)
    (work / "timm_job.toml").write_text(
        'name = "timm"\ncode = "timm_job.py"\ndataset = "photos"\npublish = "timm"\nrounds = 1\n'
        "publish_if_worse = true\n"  # one round from random weights
        f'needs = ["timm"]\nclasses = {{ label = {json.dumps(SCENES)} }}'
    )
    submitted, shop = trained(sites, work / "timm_job.toml"), sites[2]
    shop.cli("code", "approve", submitted["code"][:12])
    photo = ("--data-binary", f"@{next(work.glob('new/*/*.jpg'))}")
    wait_for(lambda: curl(shop, "timm/ask", *photo)[1]["class"] in SCENES, 200, "answered", sites)
