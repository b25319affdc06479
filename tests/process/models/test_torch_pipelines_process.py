"""After one push, a second site that allows no code answers as transformers' pipeline does."""

import json
from pathlib import Path

import httpx
import pytest
import sklearn.datasets
import transformers
from daemon_cluster import admit, found, running, scratch, start_together
from huggingface_hub import InferenceClient
from PIL import Image
from streams.stream_sites import table

from tests.effort import PROVES
from tests.mosquitto import Mosquitto
from tests.small_torch_models import clip
from tests.unit.workers.small_pipelines import like

pytestmark = [pytest.mark.process, pytest.mark.timeout(1200)]

PHOTO = Path(sklearn.datasets.__file__).with_name("images") / "flower.jpg"
SPEECH = Path("/usr/share/sounds/alsa/Front_Center.wav")
LABELS = ["a flower", "a house"]
NO_CODE = '[serving.code]\nallowed = "none"\n'


@pytest.fixture(scope="module")
def hub():
    with scratch() as folder:
        yield found(folder, "hub", extra=NO_CODE)


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    with Mosquitto(tmp_path_factory.mktemp("broker")) as server:
        yield server


@pytest.fixture(scope="module")
def shop(hub, broker):
    frames = hub.folder.with_name("frames")
    frames.mkdir()
    with Image.open(PHOTO) as photo:
        photo.save(frames / "flower.png")
    streams = table("sources.door", url=frames) + table("sinks.out", url=broker.url("out/{stream}"))
    made = admit(hub, "shop", extra=NO_CODE + table("discovery", seeds=[f"{hub.host}:7411"]) + streams)
    with running(hub, made):
        start_together(hub, made)
        yield made


@pytest.fixture
def push(hub, shop):
    def pushed(model, name, *options, sites="shop"):
        said = hub.cli(
            "model", "push", str(model), "--name", name, "--sites", sites, "--timeout", "10m", *options, timeout_s=1000
        )
        assert "it needs PyTorch" in said.stdout
        return InferenceClient(f"http://{shop.http}/v2/models/{name}/ask", token="hf_of_a_login")

    return pushed


def post(site, name, **content):
    return httpx.post(f"http://{site.http}/v2/models/{name}/ask", **content, timeout=600, trust_env=False)


def test_clip_answers_as_its_pipeline(push, shop, tmp_path):
    trial = [] if PROVES else ["--no-check"]  # it imports PyTorch once more
    client = push(clip(tmp_path), "clip", "--defaults", json.dumps({"candidate_labels": LABELS}), *trial)
    original = transformers.pipeline("zero-shot-image-classification", tmp_path)
    answer = post(shop, "clip", files=[("image", PHOTO.read_bytes())] * 2)
    assert answer.json() == like([original(str(PHOTO), LABELS)] * 2)
    assert answer.headers["Atoll-Served-By"] == "shop"
    answer = client.zero_shot_image_classification(PHOTO, ["cat", "dog"], hypothesis_template="my {}")
    assert [*map(dict, answer)] == like(original(str(PHOTO), ["cat", "dog"], hypothesis_template="my {}"))
    for text in (str(PHOTO), f"http://{shop.http}/v2"):  # the sandbox could read this file
        for content in ({"json": {"image": text}}, {"json": {"inputs": text}}, {"files": {"image": (None, text)}}):
            assert post(shop, "clip", **content).status_code == 400
    for wrong in (
        {"hypothesis_template": "{0.__class__}"},
        {"tokenizer_kwargs": "{}"},
        {"candidate_labels": "a " * 99},
    ):
        assert post(shop, "clip", files={"image": PHOTO.read_bytes()}, data=wrong).status_code == 400
