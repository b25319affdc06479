"""The examples of code around models read, find, hear and compare what people would.

A picture and a page are drawn here. The speech is a woman's "front center", with which ALSA tests loudspeakers. Some
models are fetched from Hugging Face, so this needs the network.
"""

import io
import json
import shutil
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from daemon_cluster import ROOT, Daemon, found, running, scratch
from openai import OpenAI
from PIL import Image, ImageDraw, ImageFont

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

EXAMPLES = ROOT / "examples" / "serving"
TRIES = 4
"""Of downloading the models that are not in packages."""
UNTRIED = "--no-check"
"""The site loads the model anyway, and each is asked below."""
SPEECH = Path("/usr/share/sounds/alsa/Front_Center.wav")
MODELS = {
    "ocr": ("det", "cls", "rec"),
    "layout": ("layout",),
    "speech": ("vad",),
    "embeddings": ("minilm",),
    "transcribe": ("whisper_encoder", "whisper_decoder"),
}


@pytest.fixture(scope="module")
def site() -> Iterator[Daemon]:
    with scratch() as folder:
        models, copy = folder / "models", folder / "serving"
        # Without the packages that they need: this machine has them, and pip would fetch 100 MB.
        shutil.copytree(EXAMPLES, copy, ignore=shutil.ignore_patterns("requirements.txt"))
        fetch = [sys.executable, str(copy / "get_models.py"), str(models)]
        for _ in range(TRIES):
            if subprocess.run(fetch, check=False).returncode == 0:
                break
        else:
            pytest.fail("the models cannot be fetched")
        made = found(folder, "reader")
        with running(made):
            made.start().wait_ready()
            for example, names in MODELS.items():
                for name in names:
                    made.cli("model", "push", str(models / f"{name}.onnx"), "--name", name, UNTRIED)
                made.cli("model", "push", str(copy / example), "--name", f"{example}-example", UNTRIED)
            yield made


def ask(site: Daemon, example: str, body: bytes, kind: str) -> bytes:
    url = f"http://{site.http}/v2/models/{example}-example/ask"
    request = urllib.request.Request(url, body, {"Content-Type": kind})
    with urllib.request.urlopen(request, timeout=60) as answer:
        return answer.read()


def drawn(size: tuple[int, int], *texts: tuple[int, int, int, str]) -> Image.Image:
    picture = Image.new("RGB", size, "white")
    for x, y, height, text in texts:
        ImageDraw.Draw(picture).text((x, y), text, "black", ImageFont.load_default(height))
    return picture


def png(picture: Image.Image) -> bytes:
    content = io.BytesIO()
    picture.save(content, "PNG")
    return content.getvalue()


def test_the_text_of_a_picture(site: Daemon) -> None:
    picture = drawn((640, 200), (20, 30, 36, "Atoll serves models"), (20, 110, 36, "at 200 sites"))
    lines = json.loads(ask(site, "ocr", png(picture), "image/png"))
    assert lines == ["Atoll serves models", "at 200 sites"]


def test_boxes_are_drawn_around_the_parts_of_a_page(site: Daemon) -> None:
    words = "Each site answers what it can and passes on the rest to the nearest one that may take it."
    lines = [(80, 150 + 24 * number, 17, words[number:]) for number in range(9)]
    page = drawn((850, 1100), (200, 60, 36, "A cluster without a center"), *lines)
    ImageDraw.Draw(page).ellipse((150, 600, 700, 950), "orange", "blue", 20)
    found = Image.open(io.BytesIO(ask(site, "layout", png(page), "image/png")))
    is_red = (np.asarray(found.convert("RGB")) == (255, 0, 0)).all(-1)
    rows, columns = is_red.sum(1), is_red.sum(0)
    # Long red lines above and below each box, and beside it.
    assert len([*np.flatnonzero(rows > 400)]) >= 8
    assert columns.max() > 150


def test_speech_is_found_when_somebody_speaks(site: Daemon) -> None:
    answers = ask(site, "speech", SPEECH.read_bytes(), "audio/wav").decode()
    found = [json.loads(line[6:]) for line in answers.splitlines() if line.startswith("data: {")]
    assert [[round(time, 1) for time in times.values()] for times in found] == [[0.1, 0.5], [0.8, 1.4]]


def test_speech_is_written_down_for_openais_client(site: Daemon) -> None:
    with OpenAI(base_url=f"http://{site.http}/v1", api_key="none") as client:
        assert "transcribe-example" in [model.id for model in client.models.list()]
        found = client.audio.transcriptions.create(model="transcribe-example", file=SPEECH)
    assert found.text == "Front Center."


def test_sentences_of_one_meaning_are_near_each_other(site: Daemon) -> None:
    texts = ["A cat sits on the mat.", "A kitten lies on a rug.", "Stocks fell on Monday."]
    vectors = np.array(json.loads(ask(site, "embeddings", json.dumps({"texts": texts}).encode(), "application/json")))
    likeness = vectors @ vectors.T
    assert likeness.shape == (3, 3)
    assert likeness[0, 1] > 0.5
    assert likeness[0, 2] < 0.2
