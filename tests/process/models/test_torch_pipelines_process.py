"""After one push, a second site that allows no code answers as transformers' pipeline does."""

import json
from pathlib import Path

import httpx
import numpy as np
import pytest
import sklearn.datasets
import transformers
from daemon_cluster import admit, found, running, scratch, wait_for
from huggingface_hub import InferenceClient
from PIL import Image
from released_sites import released_program
from streams.stream_sites import apply_stream, stop_stream, table

from agent.features.pipelines.workers.recordings import read_recording
from tests.effort import PROVES
from tests.mosquitto import Mosquitto
from tests.small_torch_models import TEXT, clip, saved, segformer, tokenizer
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
        hub.start().wait_ready()
        made.start().wait_ready()
        wait_for(lambda: "shop" in hub.alive(), 60, "they meet", (hub, made))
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


@pytest.mark.prove
def test_streams_work_before_and_after_a_rollout_and_their_events_have_no_masks(push, hub, shop, broker, tmp_path):
    def first_event(stream):
        received = broker.subscribe(f"out/{stream}")
        apply_stream(hub, stream, source="door", model="seen", sink="out", events="all")
        event = wait_for(received.events, 120, "an event", [shop])[0]
        stop_stream(hub, stream)
        return event

    push(clip(tmp_path / "1"), "seen", "--defaults", json.dumps({"candidate_labels": LABELS}))
    wanted = transformers.pipeline("zero-shot-image-classification", tmp_path / "1")(str(PHOTO), LABELS)
    assert first_event("first")["answer"] == like(wanted)
    waves = table("deployment.seen.rollout", waves=[50], observe_s=1, p99_ratio_max=0)
    hub.cli("apply", "-", "--yes", text=table("deployment.seen", version="1", sites=["shop"]) + waves)
    push(segformer(tmp_path / "2"), "seen", "--reset-options")
    wait_for(lambda: "mask" in post(shop, "seen", content=PHOTO.read_bytes()).json()[0], 300, "version 2", [shop])
    assert {key for segment in first_event("second")["answer"] for key in segment} == {"label", "score"}


@pytest.mark.prove
def test_dinov2_gives_the_features_of_its_pipeline(push, shop):
    push("hf:facebook/dinov2-small", "dino")
    original = transformers.pipeline("image-feature-extraction", "facebook/dinov2-small")
    for pool in (False, True):
        answer = post(shop, "dino", files={"image": PHOTO.read_bytes()}, data={"pool": pool})
        np.testing.assert_allclose(answer.json(), original(str(PHOTO), pool=pool), atol=1e-3)


@pytest.mark.prove
def test_wav2vec2_transcribes_as_its_pipeline(push, shop):
    client, speech = push("hf:facebook/wav2vec2-base-960h", "ears"), SPEECH.read_bytes()
    original = transformers.pipeline("automatic-speech-recognition", "facebook/wav2vec2-base-960h")
    wanted = original(read_recording(speech, lambda: None), return_timestamps="word")
    assert "CENT" in wanted["text"]
    assert post(shop, "ears", files={"audio": speech}, data={"return_timestamps": "word"}).json() == like(wanted)
    assert client.automatic_speech_recognition(speech).text == wanted["text"]
    url = f"http://{shop.http}/v1/audio/transcriptions"
    answer = httpx.post(url, files={"file": speech}, data={"model": "ears"}, timeout=600, trust_env=False)
    assert answer.json()["text"] == wanted["text"]


@pytest.mark.prove
def test_a_model_of_timm_classifies_as_its_pipeline(push):
    pytest.importorskip("timm", reason="needs the extra vision")
    answer = push("hf:timm/resnet18.a1_in1k", "timm").image_classification(PHOTO)
    original = transformers.pipeline("image-classification", "timm/resnet18.a1_in1k")
    assert [*map(dict, answer)] == like(original(str(PHOTO)))


@pytest.mark.prove
def test_segformer_gives_the_masks_of_its_pipeline_and_a_released_site_forwards(push, hub, shop, tmp_path):
    old = admit(hub, "old", extra=f'[discovery]\nseeds = ["{hub.host}:7411"]\n')
    old.program = released_program(old.folder / "released")
    with running(old):
        old.start().wait_ready(120)
        wait_for(lambda: "old" in hub.alive(), 60, "they meet", (hub, old))
        answer = push(segformer(tmp_path), "parts", sites="shop,old").image_segmentation(PHOTO)
        wanted = transformers.pipeline("image-segmentation", tmp_path)(str(PHOTO))
        assert len(wanted) > 1
        for segment, original in zip(answer, wanted, strict=True):
            assert segment.label == original["label"]
            assert np.mean(np.asarray(segment.mask) != np.asarray(original["mask"])) < 1e-4
        files = {"image": PHOTO.read_bytes()}
        answer = wait_for(lambda: post(old, "parts", files=files).raise_for_status(), 60, "it forwards", (shop, old))
        assert answer.headers["Atoll-Served-By"] == "shop"


@pytest.mark.prove
def test_a_classifier_that_cannot_be_converted_is_left_to_transformers(push, tmp_path):
    processor = transformers.MobileViTImageProcessorPil()
    saved(tmp_path, "ResNetForImageClassification", {"depths": [1], "hidden_sizes": [16]}, processor)
    answer = push(tmp_path, "mobile").image_classification(PHOTO)
    assert [*map(dict, answer)] == like(transformers.pipeline("image-classification", tmp_path)(str(PHOTO)))


@pytest.mark.prove
def test_a_generator_that_cannot_be_converted_is_left_to_transformers(push, tmp_path):
    client = push(saved(tmp_path, "BloomForCausalLM", TEXT, tokenizer()), "bloom")
    options = {"max_new_tokens": 4, "do_sample": False, "return_full_text": True}
    (wanted,) = transformers.pipeline("text-generation", tmp_path)("a cat", **options)
    assert client.text_generation("a cat", **options) == wanted["generated_text"]
