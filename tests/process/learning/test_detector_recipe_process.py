"""A pushed RT-DETR learns a further class from the frames that its site has collected, by a job file without code."""

import io
import json
import ssl

import httpx
import pytest
from daemon_cluster import check_not_failed, found, running, scratch, wait_for
from streams.stream_sites import apply_stream, table, wait_for_row

from tests.small_detectors import COLOURS, KNOWN, coco_metrics, detector_folder, scene

pytestmark = [pytest.mark.process, pytest.mark.prove, pytest.mark.timeout(1800)]

CLIENT = {"timeout": 60, "verify": ssl.create_default_context()}  # httpx would load all certificates for each request
JOB = """
name = "shop"
recipe = "detector"
base = "pretrained"
dataset = "door"
classes = { labels = ["trolley", "person", "crate"] }
rounds = 2
epochs = 3
batch = 2
learning_rate = 0.001
sites_min = 1
publish = "shop"
repeat = { labels_new = 4, hours_min = 0 }
"""


def ask(site, image):
    image.save(file := io.BytesIO(), "png")
    files, data = {"image": file.getvalue()}, {"threshold": "0.3"}
    return httpx.post(f"http://{site.http}/v2/models/shop/ask", files=files, data=data, **CLIENT).raise_for_status()


def collect(site, seeds):
    for image, label in (scene(seed, COLOURS) for seed in seeds):
        feedback = {"id": ask(site, image).headers["Atoll-Request-Id"], "label": label}
        httpx.post(f"http://{site.http}/v2/models/shop/feedback", json=feedback, **CLIENT).raise_for_status()


def precision(site, classes):
    images, labels = zip(*(scene(seed, COLOURS) for seed in range(900, 912)), strict=True)
    return coco_metrics(labels, [ask(site, image).json() for image in images], classes)["map_50"]


def metadata(site):
    return httpx.get(f"http://{site.http}/v2/models/shop", **CLIENT).json()


def wait_for_cycle(site, job, cycle):
    def is_served():
        check_not_failed(shown := site.get(f"/1/jobs/{job}"))
        models = site.get("/1/models", model="shop")["models"]
        deployed = [model["version"] for model in models if model["deployed"]]
        assert deployed == [f"{job}.{cycle}"], json.dumps(shown)
        return site.model("shop", deployed[0])["state"] == "ready"

    wait_for(is_served, 400, f"the version of cycle {cycle}", [site])


def test_a_standing_job_teaches_a_served_detector_a_new_class(tmp_path):
    (camera := tmp_path / "camera").mkdir()
    (tmp_path / "job.toml").write_text(JOB)
    settings = table("sources.door", url=camera)
    settings += table("datasets.door", collect="shop", classes=[*COLOURS], code="approved", random_feedback=True)
    with scratch() as folder, running(site := found(folder, "shop", extra=settings)):
        site.start().wait_ready()
        base = detector_folder(tmp_path / "pretrained", steps=150)
        site.cli("model", "push", str(base), "--name", "shop", timeout_s=400)
        apply_stream(site, "visitors", source="door", model="shop", classes=["person"], events="all")
        scene(800)[0].save(camera / "first.png")
        wait_for_row(site, "visitors", "door", lambda row: row["analysed"])
        before = metadata(site)
        assert precision(site, ["trolley"]) == 0

        rollout = table("deployment.shop", version="1") + table("deployment.shop.rollout", observe_s=1)
        site.cli("apply", "-", "--yes", text=rollout)
        collect(site, range(60))
        submitted = site.cli("job", "submit", str(tmp_path / "job.toml"), "--json", timeout_s=400)
        assert "begin untrained: trolley" in submitted.stderr
        job = json.loads(submitted.stdout)
        wait_for(lambda: site.cli("code", "show", job["code"], ok=False).stdout, 120, "the code")
        site.cli("code", "approve", job["code"])
        wait_for_cycle(site, job["id"], 1)
        assert precision(site, KNOWN) > 0.5
        assert all(metadata(site)[key] == before[key] for key in ("inputs", "outputs", "platform"))
        scene(801)[0].save(camera / "second.png")
        wanted = 2, 0, f"{job['id']}.1"
        wait_for_row(site, "visitors", "door", lambda row: (row["analysed"], row["failed"], row["version"]) == wanted)
        assert "map_50" in site.cli("job", "show", job["id"]).stdout
        assert "the model will" not in submitted.stderr

        collect(site, range(60, 64))
        wait_for_cycle(site, job["id"], 2)
        assert precision(site, ["trolley"]) > 0.5
