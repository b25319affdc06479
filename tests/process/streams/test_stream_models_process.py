"""Each kind of model in a stream of a real site, as it was pushed or trained, and ``atoll stream try``."""

import itertools
import json
import shutil
import subprocess
import sys

import aiohttp
import av
import httpx
import numpy as np
import pytest
import tritonclient.http as triton
from chromium import Chromium
from daemon_cluster import ROOT, found, running, scratch, wait_for
from PIL import Image
from sklearn.datasets import load_sample_image
from stream_sites import PEOPLE, apply_stream, push_code, row_of, stop_stream, table

from agent.logic.serving.model_answers import overlap, scaled
from tests.cameras import clip, vtest
from tests.mosquitto import Mosquitto
from tests.ultralytics_files import people_as_yolo

pytestmark = [pytest.mark.process, pytest.mark.timeout(1200)]

WALKERS = [
    [left, top - 72, right, bottom - 72]
    for left, top, right, bottom in json.loads(PEOPLE.with_name("labels.json").read_text())["frames"]["0"]
]
"""Model-labelled, in street.png."""
WRAPPER = """
import numpy as np
from numpy.typing import NDArray
from PIL.Image import Image

def answer(image: Image, models) -> NDArray[np.float32]:
    boxes = models.people(image=np.asarray(image.resize((640, 360))).transpose(2, 0, 1)[None])["boxes"][0]
    return boxes[boxes[:, 4] > 0.3] * [*[image.width / 640, image.height / 360] * 2, 1]
"""
LAMPS = """
import numpy as np
import torch

def model():
    return torch.nn.Linear(12, 2)

def small(photo):
    return torch.from_numpy(np.array(photo.resize((2, 2)))).flatten() / 255

def load(table):
    return table.dataset(small)
"""


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    with Mosquitto(tmp_path_factory.mktemp("broker")) as server:
        yield server


@pytest.fixture(scope="module")
def work(tmp_path_factory):
    folder = tmp_path_factory.mktemp("work")
    for name in ("street", "flower", "colours", "lamps/red", "lamps/blue"):
        (folder / name).mkdir(parents=True)
    subprocess.run([sys.executable, ROOT / "examples/table/make_data.py", folder], check=True)
    with av.open(vtest()) as video:
        next(video.decode(video=0)).to_image().crop((0, 72, 768, 504)).save(folder / "street/street.png")
    Image.fromarray(load_sample_image("flower.jpg")).save(folder / "flower/flower.png")
    for colour in ("red", "blue"):
        Image.new("RGB", (320, 200), colour).save(folder / f"colours/{colour}.png")
        for number in range(30):
            Image.new("RGB", (20 + number, 20), colour).point(lambda value, less=number: abs(value - less)).save(
                folder / f"lamps/{colour}/{number}.png"
            )
    (folder / "yolo.onnx").write_bytes(people_as_yolo())
    (folder / "fleet.toml").write_text(table("stream.visitors", source="door*", model="people", events="tracks"))
    return folder


@pytest.fixture(scope="module")
def site(work, broker):
    settings = [
        *(table(f"sources.{name}", url=work / name) for name in ("street", "flower", "colours")),
        table("sources.ward", url=broker.url("ward")),
        table("sources.door", url=clip()) + "lines = { path = [[0.625, 0], [0.625, 1]] }\n",
        table("sinks.out", url=broker.url("out/{stream}")),
        table("datasets.lamps", path=work / "lamps", code="signers"),
        table("datasets.visits", path=work / "visits-1.csv", code="signers", statistics=["*"]),
        table("serving.code", processes=1),
    ]
    with scratch() as folder, running(made := found(folder, "shop", extra="".join(settings))):
        made.start().wait_ready()
        made.cli("model", "push", str(PEOPLE), "--name", "people")
        made.cli("model", "push", str(work / "yolo.onnx"), "--name", "yolo")
        yield made


@pytest.fixture
def streamed(site, broker):
    def events_of(model, source, count=1, feed=lambda: None, **keys):
        got = broker.subscribe(f"out/{model}")
        apply_stream(site, model, source=source, model=model, sink="out", **{"events": "all"} | keys)

        def arrived():
            feed()
            assert len(got.events()) >= count, row_of(site, model, source)
            return got.events()

        events = wait_for(arrived, 60, f"events of {model}", [site])
        stop_stream(site, model)
        return events

    return events_of


def assert_walkers(boxes):
    assert len(boxes) == len(WALKERS)
    assert all(any(overlap(walker, box) > 0.5 for box in boxes) for walker in WALKERS)


def boxes_of(events):
    return [scaled(detection["box"], 768, 432) for detection in events[0]["answer"]]


def train(site, job_file):
    job_file.write_text(f"sites_min = 1\n{job_file.read_text()}")
    job = site.json("job", "submit", str(job_file))
    path = f"/1/jobs/{job['id']}"
    wait_for(lambda: site.get(path)["state"] in ("finished", "failed"), 120, "the job ends", [site])
    assert site.get(path)["state"] == "finished", site.get(path)
    return job


def test_an_ultralytics_file_finds_people_in_a_stream(streamed):
    assert_walkers(boxes_of(streamed("yolo", "street", classes=["person"])))


def test_a_stream_reads_the_field_that_it_names(site, streamed):
    push_code(site, "check", 'def answer(image: bytes) -> dict:\n    return {"state": "dry", "ms": 3}', "--no-check")
    assert streamed("check", "street", answer_field="state")[0]["class"] == "dry"


def test_a_python_model_finds_people_in_a_stream(site, streamed):
    push_code(site, "wrapper", WRAPPER)
    assert_walkers(boxes_of(streamed("wrapper", "street")))


def test_an_ultralytics_file_takes_pictures_and_still_takes_tensors(site, work):
    file, url = work / "street/street.png", f"http://{site.http}/v2/models/yolo/ask"
    whole = httpx.post(url, content=file.read_bytes(), trust_env=False, timeout=60).json()
    assert_walkers([[*detection["box"].values()] for detection in whole if detection["score"] > 0.4])
    assert json.loads(site.cli("infer", "yolo", f"image=@{file}", f"threshold={whole[1]['score']}").stdout) == whole[:1]
    zeros = np.zeros((1, 3, 640, 640), np.float32)
    with triton.InferenceServerClient(site.http) as client:
        assert [tensor["name"] for tensor in client.get_model_metadata("yolo")["inputs"]] == ["images"]
        given = triton.InferInput("images", zeros.shape, "FP32").set_data_from_numpy(zeros)
        raw = client.infer("yolo", [given]).as_numpy("output0")
    plain = httpx.post(url, json={"images": zeros.astype(int).tolist()}, trust_env=False, timeout=60).json()
    assert np.shape(plain) == raw.shape == (1, 6, 64)


@pytest.mark.prove
async def test_the_web_ui_sends_a_picture_to_an_ultralytics_file(link, work):
    async with aiohttp.ClientSession() as http:
        browser = await Chromium.start(http, work / "profile")
        try:
            await browser.go(link)
            await browser.until("document.querySelector('a[href=\"#/models\"]') !== null")
            await browser.run("location.hash = '#/models/yolo'")
            await browser.choose_file(".trial input[type=file]", work / "street/street.png")
            await browser.click(".trial [type=submit]")
            await browser.until("document.querySelector('.trial .answer table')?.innerText.includes('person')")
        finally:
            await browser.close()


@pytest.fixture
def link(site):
    return site.json("ui")["url"]


def tried(site, work, video):
    return site.json("stream", "try", str(work / "fleet.toml"), "--video", str(video), "--out", str(work / "out"))


def test_stream_try_writes_events_and_a_video_with_boxes(site, work):
    summary = tried(site, work, clip())
    events = [json.loads(line) for line in (work / "out/visitors-events.jsonl").read_text().splitlines()]
    assert len(events) == sum(summary["events"].values())
    crossed = next(event for event in events if event.get("line") == "path")
    with av.open(summary["video_file"]) as video:
        frames = {round(frame.time, 3): frame for frame in video.decode(video=0)}
    assert len(frames) == summary["analysed"] == 50
    left, top, _, bottom = map(int, scaled(crossed["box"], 640, 360))
    red, green, _ = frames[crossed["at"]].to_ndarray(format="rgb24")[top:bottom, left + 1].mean(0)
    assert green > red + 60


def test_timestamps_that_jump_by_hours_change_neither_the_rate_nor_the_tracks(site, work):
    with av.open(clip()) as source, av.open(work / "jumps.mkv", "w") as out:
        stream = out.add_stream_from_template(source.streams.video[0])
        for number, packet in enumerate(itertools.islice(source.demux(video=0), 100)):
            packet.pts = packet.dts = packet.pts + int(number // 23 * 37_600 / packet.time_base)
            packet.stream = stream
            out.mux(packet)
    steady, jumping = (tried(site, work, path) for path in (clip(), work / "jumps.mkv"))
    assert (jumping["analysed"], jumping["events"]) == (steady["analysed"], steady["events"])


@pytest.mark.parametrize(
    ("keys", "video", "why"),
    [
        ({"model": "nobody"}, "street/street.png", "nobody"),
        ({"source": "*"}, "street/street.png", "--source"),
        ({}, "missing.mp4", "not a file"),
        ({}, "fleet.toml", "could not be tried"),
    ],
)
def test_stream_try_says_what_is_wrong(site, work, keys, video, why):
    text = table("stream.wrong", **{"source": "door", "model": "people"} | keys)
    said = site.cli("stream", "try", "-", "--video", str(work / video), "--out", str(work), text=text, ok=False)
    assert said.returncode
    assert why in said.stderr


@pytest.mark.prove
def test_stream_try_counts_the_31_model_labelled_crossings_within_a_tenth(site, work):
    counts = tried(site, work, clip(frames=780))["events"]
    assert counts["crossed path left"] + counts["crossed path right"] == pytest.approx(31, rel=0.1)


@pytest.mark.prove
def test_a_job_trained_image_model_classifies_frames(site, work, streamed):
    (work / "lamps.py").write_text(LAMPS)
    (work / "lamps.toml").write_text(
        'name = "lamps"\ncode = "lamps.py"\ndataset = "lamps"\npublish = "lamps"\nrounds = 2\nepochs = 5\n'
        'learning_rate = 0.5\ntypes = { image = "rgb" }\nclasses = { label = ["blue", "red"] }'
    )
    site.cli("code", "approve", train(site, work / "lamps.toml")["code"])
    events = streamed("lamps", "colours", 2, events="changes")
    assert {event["file"]: event["answer"] for event in events} == {"red.png": "red", "blue.png": "blue"}


@pytest.mark.prove
def test_a_job_trained_table_model_classifies_windows_of_readings(site, work, broker, streamed):
    train(site, shutil.copytree(ROOT / "examples/table", work / "table") / "job.toml")
    old = {"bed": 7, "age": 90, "bmi": None, "platelets": 4e5, "smoking": "daily"}
    young = {"bed": 7, "age": 20, "bmi": 21, "platelets": 2e5, "smoking": "never"}
    readings = [json.dumps(row) for row in [old] * 3 + [young] * 3]
    events = streamed("risk", "ward", 4, lambda: broker.publish("ward", *readings), events="changes", window=2)
    assert {event["answer"] for event in events} >= {"high", "low"}


@pytest.mark.prove
def test_a_hugging_face_detector_finds_people_in_a_stream(site, streamed):
    site.cli(
        "model",
        "push",
        "hf:facebook/detr-resnet-50",
        "--name",
        "detr",
        "--no-check",
        "--timeout",
        "10m",
        timeout_s=1000,
    )
    assert_walkers(boxes_of(streamed("detr", "street", classes=["person"], score_min=0.9)))


@pytest.mark.prove
def test_a_hugging_face_classifier_answers_in_a_stream_as_for_the_file(site, work, streamed):
    site.cli(
        "model", "push", "hf:microsoft/resnet-50", "--name", "resnet", "--no-check", "--timeout", "10m", timeout_s=1000
    )
    best = json.loads(site.cli("infer", "resnet", f"image=@{work}/flower/flower.png").stdout)[0]
    (event,) = streamed("resnet", "flower", events="changes")
    assert (event["answer"], event["score"]) == (best["label"], pytest.approx(best["score"], abs=0.001))
