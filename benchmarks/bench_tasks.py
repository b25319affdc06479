"""Hugging Face tasks by the clock, on an idle machine: a site beside the usual libraries.

Run: make bench-tasks       (or: python benchmarks/bench_tasks.py [--rounds 7] [--only Speech])
Installs faster-whisper and fastembed into .cache. The recording is made of the voices in Debian's alsa-utils.

The models are DistilBERT (SST-2), ResNet-50 and Whisper tiny, pushed without options unless a row says int8. The site
has default settings and is asked over HTTP by clients on the same cores. The others are called in the clients' process:
``transformers.pipeline`` in float32 with batches of 8, and faster-whisper with int8. All take turns, and Whisper has
five beams in each. The 64 texts have three lengths from 7 to 21 tokens; transformers pads each batch to the longest.

Embeddings are all-MiniLM-L6-v2's, of 64 sentences of the Python language reference. sentence-transformers and fastembed
get them in float32, sorted by length and in batches of 16; fastembed runs Xenova's ONNX file. The 12-megapixel JPEG is
an enlarged photo with noise, and is sent as the request's body.

A relative speed is the median over rounds, each of neighbouring turns. With int8 it depends much on whether the
processor has VNNI, which the row's name says.
"""

import http.client
import io
import json
import os
import re
import statistics
import sys
import threading
import time
import wave
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

import harness
import numpy as np
import sklearn.datasets
import transformers
from daemon_cluster import Daemon, found, running, scratch
from huggingface_hub import snapshot_download
from PIL import Image
from report import Row, publish, record_settings, row
from sentence_transformers import SentenceTransformer
from training_processes import environment

from agent.features.pipelines.workers.recordings import read_recording

MOOD = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
PICTURES, SPEECH = "microsoft/resnet-50", "openai/whisper-tiny"
EMBEDDINGS, EMBEDDINGS_ONNX = "sentence-transformers/all-MiniLM-L6-v2", "Xenova/all-MiniLM-L6-v2"
PHOTO = Path(sklearn.datasets.__file__).parent / "images/flower.jpg"
TEXTS = [
    f"Order {at} came {'late and broken' if at % 2 else 'early'}." + " I will tell my friends." * (at % 3)
    for at in range(64)
]
CLIENTS = 8
PAUSE_S = 0.3
"""The other's threads stop spinning."""
PLAIN, ROUNDED, TRANSFORMERS, FASTER = "fp32", "int8", "transformers", "faster-whisper"
REDUCED, SENTENCE_TRANSFORMERS, FASTEMBED = "reduced", "sentence-transformers", "fastembed"
PUSH_OPTIONS = {PLAIN: "", ROUNDED: "--precision int8", REDUCED: "--reduced-decoding"}
PROCESSOR = "with VNNI" if "vnni" in Path("/proc/cpuinfo").read_text() else "without VNNI"
Times = dict[str, list[float]]
"""Milliseconds of each round, by who has run."""


class Client(threading.local):
    """Pushes models to a site, and asks them over one connection for each thread."""

    def __init__(self, site: Daemon) -> None:
        self._site, self._connection = site, http.client.HTTPConnection(site.http, timeout=120)

    def push(self, model: str, name: str, *forms: str, photos: Path | None = None) -> None:
        by_form = {PLAIN: (), ROUNDED: ("--precision", ROUNDED), REDUCED: ("--reduced-decoding", str(photos))}
        for form in forms:
            options = "--name", f"{name}-{form}", *by_form[form]
            print(self._site.cli("model", "push", f"hf:{model}", *options, timeout_s=900).stdout, flush=True)
        self._connection.close()  # the site may have closed it meanwhile

    def ask(self, name: str, precision: str, **fields: Any) -> Any:
        return self.post(f"/v2/models/{name}-{precision}/ask", json.dumps(fields).encode())

    def embed(self, precision: str, sentences: list[str]) -> list[np.ndarray]:
        """Ask for base64, as OpenAI's client does."""
        fields = {"model": f"vectors-{precision}", "input": sentences, "encoding_format": "base64"}
        answer = self.post("/v1/embeddings", json.dumps(fields).encode())
        return [np.frombuffer(b64decode(entry["embedding"]), "<f4") for entry in answer["data"]]

    def post(self, path: str, body: bytes, content_type: str = "application/json") -> Any:
        self._connection.request("POST", path, body, {"Content-Type": content_type})
        answer = self._connection.getresponse()
        assert answer.status == 200, answer.read()
        return json.load(answer)


def main() -> int:
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--only", nargs="+", choices=("Texts", "Embeddings", "Pictures", "Speech"))
    asked = parser.parse_args()
    with scratch() as folder:
        site = found(folder, "site", extra="[discovery]\nmdns = false")
        with running(site):
            client = Client(site.start().wait_ready())
            parts = {
                "Texts": texts,
                "Embeddings": embeddings,
                "Pictures": partial(pictures, folder=folder),
                "Speech": partial(speech, folder=folder),
            }
            for title in asked.only or parts:
                publish("tasks", {title: [*parts[title](client, asked.rounds)]})
    return 0


def timed(runs: Mapping[str, Callable[[], Any]], rounds: int) -> tuple[Times, dict[str, Any]]:
    """Let all take turns; return their times, and their answers."""
    answers, times = {who: run() for who, run in runs.items()}, {who: list[float]() for who in runs}
    for _ in range(rounds):
        for who, run in runs.items():
            time.sleep(PAUSE_S)
            began = time.perf_counter()
            run()
            times[who].append(1000 * (time.perf_counter() - began))
    return times, answers


def time_rows(name: str, times: Times, factor: float = 1) -> list[Row]:
    """Return a row for each form of the model, whose goal is ``factor`` times the best other's speed."""
    ours = [who for who in times if who in (PLAIN, ROUNDED, REDUCED)]
    others = {who: times[who] for who in times if who not in ours}
    goal = min(map(statistics.median, others.values())) / factor
    rows = []
    for form in ours:
        title = name if form == PLAIN else f"{name}, {form}"
        rows += record_settings([row(title, times[form], "ms", goal, others=others)], PUSH_OPTIONS[form])
    return rows


def speed_row(name: str, times: Times, ours: str, other: str, goal: float) -> Row:
    """Return how many times as fast as another a form of the model is."""
    form = f"{ours} {PROCESSOR}" if ours == ROUNDED else ours
    speeds = np.divide(times[other], times[ours]).tolist()
    baseline = "full decoding" if ours == REDUCED else other
    ratio = row(f"{name}, {form}: speed relative to {baseline}", speeds, "x", goal, is_least=True)
    return record_settings([ratio], PUSH_OPTIONS[ours])[0]


def in_turns(
    name: str, runs: Mapping[str, Callable[[], Any]], rounds: int, factor: float = 1
) -> tuple[list[Row], dict[str, Any]]:
    """Return the rows of ``time_rows``, and all answers."""
    times, answers = timed(runs, rounds)
    return time_rows(name, times, factor), answers


def texts(client: Client, rounds: int) -> Iterator[Row]:
    theirs, ask = transformers.pipeline("text-classification", MOOD), partial(client.ask, "mood")
    client.push(MOOD, "mood", *(both := (PLAIN, ROUNDED)))
    runs = {model: partial(ask, model, text=TEXTS[2]) for model in both}
    yield from in_turns("one text", runs | {TRANSFORMERS: partial(theirs, TEXTS[2])}, 2 * rounds)[0]
    peer = {TRANSFORMERS: partial(theirs, TEXTS, batch_size=8)}
    alone = {model: [ask(model, text=text)[0] for text in TEXTS] for model in both}
    rows, listed = in_turns(
        "a list of 64 texts", {model: partial(ask, model, text=TEXTS) for model in both} | peer, rounds, 2
    )
    yield from rows
    with ThreadPoolExecutor(CLIENTS) as pool:

        def from_clients(precision: str) -> list[Any]:
            return [*pool.map(lambda text: ask(precision, text=text)[0], TEXTS)]

        runs = {model: partial(from_clients, model) for model in both}
        times, together = timed(runs | peer, rounds)
    yield from time_rows(name := f"64 texts from {CLIENTS} clients", times, 2)
    yield speed_row(name, times, ROUNDED, TRANSFORMERS, 2)
    changed = sum(
        a != b for model in both for got in (listed, together) for a, b in zip(alone[model], got[model], strict=True)
    )
    yield row("answers in which a batch has changed any digit", changed, "", 0)
    for model in both:
        errors = (abs(_positive(a) - _positive(b)) for a, b in zip(alone[model], listed[TRANSFORMERS], strict=True))
        yield row(f"largest difference from a probability of transformers, {model}", 100 * max(errors), "points")
        flipped = sum(a["label"] != b["label"] for a, b in zip(alone[model], listed[TRANSFORMERS], strict=True))
        yield row(f"texts with another label than in transformers, {model}", flipped)


def _positive(answer: dict[str, Any]) -> float:
    return answer["score"] if answer["label"] == "POSITIVE" else 1 - answer["score"]


def embeddings(client: Client, rounds: int) -> Iterator[Row]:
    reference = " ".join(" ".join(topics.values()).split())
    sentences = sorted([*dict.fromkeys(re.findall(r"[A-Z][a-zA-Z ,]{60,260}\.", reference))][:64], key=len)
    original, fast = SentenceTransformer(EMBEDDINGS, device="cpu"), _fastembed()
    client.push(EMBEDDINGS, "vectors", PLAIN, ROUNDED)
    runs = {precision: partial(client.embed, precision, sentences) for precision in (PLAIN, ROUNDED)} | {
        SENTENCE_TRANSFORMERS: partial(original.encode, sentences, batch_size=16),
        FASTEMBED: lambda: [*fast.embed(sentences, batch_size=16)],
    }
    times, vectors = timed(runs, 2 * rounds)
    yield from time_rows("64 sentences", times)
    for other, goal in ((PLAIN, 1.4), (SENTENCE_TRANSFORMERS, 1), (FASTEMBED, 1)):
        yield speed_row("64 sentences", times, ROUNDED, other, goal)
    cosines = {who: float((vectors[SENTENCE_TRANSFORMERS] * vectors[who]).sum(1).min()) for who in vectors}
    assert min(cosines[PLAIN], cosines[FASTEMBED]) > 0.9999, cosines
    yield row("least cosine with a vector of sentence-transformers, int8", cosines[ROUNDED], "", 0.995, is_least=True)


def _fastembed() -> Any:
    packages = ["loguru==0.8.0", "mmh3==5.3.2", "py-rust-stemmers==0.1.8"]
    commands = environment("fastembed", packages, ["fastembed==0.10.0"])
    sys.path.append(str(next(commands.parent.glob("lib/python*/site-packages"))))
    import fastembed

    described = fastembed.common.model_description
    source = described.ModelSource(hf=EMBEDDINGS_ONNX)
    fastembed.TextEmbedding.add_custom_model(EMBEDDINGS_ONNX, described.PoolingType.MEAN, True, source, 384)
    folder = snapshot_download(EMBEDDINGS_ONNX, allow_patterns=["*.json", "onnx/model.onnx"])
    found = fastembed.TextEmbedding(EMBEDDINGS_ONNX, specific_model_path=folder)
    found.model.tokenizer.enable_padding()  # to the longest text, and not to the file's 128 tokens
    return found


def pictures(client: Client, rounds: int, folder: Path) -> list[Row]:
    photo, large = PHOTO.read_bytes(), _large_photo(folder / "large.jpg")
    theirs = transformers.pipeline("image-classification", PICTURES)
    client.push(PICTURES, "pictures", PLAIN, REDUCED, photos=folder / "large.jpg")
    runs = {
        PLAIN: partial(client.ask, "pictures", PLAIN, image=b64encode(photo).decode()),
        TRANSFORMERS: lambda: theirs(Image.open(io.BytesIO(photo))),
    }
    rows, answers = in_turns("one photo", runs, 2 * rounds)
    assert answers[PLAIN][0]["label"] == answers[TRANSFORMERS][0]["label"], answers
    runs = {
        form: partial(client.post, f"/v2/models/pictures-{form}/ask", large, "image/jpeg") for form in (PLAIN, REDUCED)
    }
    times, answers = timed(runs | {TRANSFORMERS: lambda: theirs(Image.open(io.BytesIO(large)))}, 2 * rounds)
    best, reduced = answers[PLAIN][0], {entry["label"]: entry["score"] for entry in answers[REDUCED]}
    assert best["label"] == answers[TRANSFORMERS][0]["label"], answers
    change = row(
        "change of its best class's probability, reduced", 100 * abs(reduced[best["label"]] - best["score"]), "points"
    )
    name = f"a 12-megapixel JPEG of {len(large) / 1e6:.1f} MB"
    return [*rows, *time_rows(name, times), speed_row(name, times, REDUCED, PLAIN, 1.8), change]


def _large_photo(file: Path) -> bytes:
    """Write a file as large as a phone's; without the noise it would be much smaller, and faster to decode."""
    pixels = np.asarray(Image.open(PHOTO).resize((4032, 3024))) + np.random.default_rng(0).normal(0, 4, (3024, 4032, 1))
    Image.fromarray(pixels.clip(0, 255).astype(np.uint8)).save(file, quality=90)
    return file.read_bytes()


def speech(client: Client, rounds: int, folder: Path) -> list[Row]:
    sound, faster = _recording(), _faster_whisper(folder / "converted")
    theirs = transformers.pipeline("automatic-speech-recognition", SPEECH)
    client.push(SPEECH, "speech", PLAIN, ROUNDED)
    fields = {"audio": b64encode(sound).decode(), "language": "en"}
    options = {"language": "en", "without_timestamps": True, "temperature": 0}
    runs = {model: partial(client.ask, "speech", model, **fields) for model in (PLAIN, ROUNDED)} | {
        TRANSFORMERS: lambda: theirs(read_recording(sound, lambda: None), language="en"),
        FASTER: lambda: {
            "text": "".join(segment.text for segment in faster.transcribe(io.BytesIO(sound), **options)[0])
        },
    }
    rows, answers = in_turns("11 s of speech", runs, rounds)
    print(answers, flush=True)
    assert all("front" in answer["text"].lower() for answer in answers.values())
    return rows


def _faster_whisper(folder: Path) -> Any:
    commands = environment("faster-whisper", ["ctranslate2==4.9.5"], ["faster-whisper==1.2.1"])
    sys.path.append(str(next(commands.parent.glob("lib/python*/site-packages"))))
    import ctranslate2
    import faster_whisper

    ctranslate2.converters.TransformersConverter(SPEECH, copy_files=["tokenizer.json"]).convert(str(folder))
    return faster_whisper.WhisperModel(
        str(folder), "cpu", compute_type="int8", cpu_threads=len(os.sched_getaffinity(0))
    )


def _recording() -> bytes:
    voices = sorted(Path("/usr/share/sounds/alsa").glob("*_*.wav")) or sys.exit("install Debian's alsa-utils")
    with wave.open(file := io.BytesIO(), "wb") as joined:
        for voice in voices:
            with wave.open(str(voice)) as part:
                if voice == voices[0]:
                    joined.setparams(part.getparams())
                joined.writeframes(part.readframes(part.getnframes()))
    return file.getvalue()


if __name__ == "__main__":
    raise SystemExit(main())
