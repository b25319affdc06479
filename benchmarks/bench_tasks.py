"""Hugging Face tasks by the clock, on an idle machine: a site beside transformers and faster-whisper.

Run: make bench-tasks       (or: python benchmarks/bench_tasks.py [--rounds 7] [--only Speech])
Installs faster-whisper into .cache. The recording is made of the voices in Debian's alsa-utils.

The models are DistilBERT (SST-2), ResNet-50 and Whisper tiny, pushed without options unless a row says int8. The site
has default settings and is asked over HTTP by clients on the same cores. The others are called in the clients' process:
``transformers.pipeline`` in float32 with batches of 8, and faster-whisper with int8. All take turns, and Whisper has
five beams in each. The 64 texts have three lengths from 7 to 21 tokens; transformers pads each batch to the longest.

Eight clients that each wait for their answer leave only a few texts for each batch. Batches without padding, a last
layer that computes only the first token, and int8 together do not make that twice as fast as transformers.
"""

import http.client
import io
import json
import os
import statistics
import sys
import threading
import time
import wave
from base64 import b64encode
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import harness
import sklearn.datasets
import transformers
from daemon_cluster import Daemon, found, running, scratch
from PIL import Image
from report import Row, publish, row
from training_processes import environment

from agent.workers.pipelines.recordings import read_recording

MOOD = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
PICTURES, SPEECH = "microsoft/resnet-50", "openai/whisper-tiny"
TEXTS = [
    f"Order {at} came {'late and broken' if at % 2 else 'early'}." + " I will tell my friends." * (at % 3)
    for at in range(64)
]
CLIENTS = 8
PAUSE_S = 0.3
"""The other's threads stop spinning."""
PLAIN, ROUNDED, TRANSFORMERS, FASTER = "fp32", "int8", "transformers", "faster-whisper"


class Client(threading.local):
    """Pushes models to a site, and asks them over one connection for each thread."""

    def __init__(self, site: Daemon) -> None:
        self._site, self._connection = site, http.client.HTTPConnection(site.http, timeout=120)

    def push(self, model: str, name: str, *precisions: str) -> None:
        for one in precisions:
            options = "--name", f"{name}-{one}", *(("--precision", one) if one == ROUNDED else ())
            print(self._site.cli("model", "push", f"hf:{model}", *options, timeout_s=900).stdout, flush=True)
        self._connection.close()  # the site may have closed it meanwhile

    def ask(self, name: str, precision: str, **fields: Any) -> Any:
        path, body = f"/v2/models/{name}-{precision}/ask", json.dumps(fields).encode()
        self._connection.request("POST", path, body, {"Content-Type": "application/json"})
        answer = self._connection.getresponse()
        assert answer.status == 200, answer.read()
        return json.load(answer)


def main() -> int:
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--only", nargs="+", choices=("Texts", "Pictures", "Speech"))
    asked = parser.parse_args()
    with scratch() as folder:
        site = found(folder, "site", extra="[discovery]\nmdns = false")
        with running(site):
            client = Client(site.start().wait_ready())
            parts = {"Texts": texts, "Pictures": pictures, "Speech": partial(speech, folder=folder)}
            for title in asked.only or parts:
                publish("tasks", {title: [*parts[title](client, asked.rounds)]})
    return 0


def in_turns(
    name: str, runs: Mapping[str, Callable[[], Any]], rounds: int, factor: float = 1
) -> tuple[list[Row], dict[str, Any]]:
    """Return a row for each precision, whose goal is ``factor`` times the best other's speed, and all answers."""
    answers, times = {who: run() for who, run in runs.items()}, {who: list[float]() for who in runs}
    for _ in range(rounds):
        for who, run in runs.items():
            time.sleep(PAUSE_S)
            began = time.perf_counter()
            run()
            times[who].append(1000 * (time.perf_counter() - began))
    others = {who: statistics.median(times.pop(who)) for who in (TRANSFORMERS, FASTER) if who in runs}
    goal = min(others.values()) / factor
    rows = [row(name if who == PLAIN else f"{name}, {who}", times[who], "ms", goal, others=others) for who in times]
    return rows, answers


def texts(client: Client, rounds: int) -> Iterator[Row]:
    theirs, ask = transformers.pipeline("text-classification", MOOD), partial(client.ask, "mood")
    client.push(MOOD, "mood", *(both := (PLAIN, ROUNDED)))
    runs = {one: partial(ask, one, text=TEXTS[2]) for one in both}
    yield from in_turns("one text", runs | {TRANSFORMERS: partial(theirs, TEXTS[2])}, 2 * rounds)[0]
    peer = {TRANSFORMERS: partial(theirs, TEXTS, batch_size=8)}
    alone = {one: [ask(one, text=text)[0] for text in TEXTS] for one in both}
    rows, listed = in_turns(
        "a list of 64 texts", {one: partial(ask, one, text=TEXTS) for one in both} | peer, rounds, 2
    )
    yield from rows
    with ThreadPoolExecutor(CLIENTS) as pool:

        def from_clients(precision: str) -> list[Any]:
            return [*pool.map(lambda text: ask(precision, text=text)[0], TEXTS)]

        runs = {one: partial(from_clients, one) for one in both}
        rows, together = in_turns(f"64 texts from {CLIENTS} clients", runs | peer, rounds, 2)
    yield from rows
    changed = sum(
        a != b for one in both for got in (listed, together) for a, b in zip(alone[one], got[one], strict=True)
    )
    yield row("answers in which a batch has changed any digit", changed, "", 0)
    for one in both:
        errors = (abs(_positive(a) - _positive(b)) for a, b in zip(alone[one], listed[TRANSFORMERS], strict=True))
        yield row(f"largest difference from a probability of transformers, {one}", 100 * max(errors), "points")
        flipped = sum(a["label"] != b["label"] for a, b in zip(alone[one], listed[TRANSFORMERS], strict=True))
        yield row(f"texts with another label than in transformers, {one}", flipped)


def _positive(answer: dict[str, Any]) -> float:
    return answer["score"] if answer["label"] == "POSITIVE" else 1 - answer["score"]


def pictures(client: Client, rounds: int) -> list[Row]:
    photo = (Path(sklearn.datasets.__file__).parent / "images/flower.jpg").read_bytes()
    theirs = transformers.pipeline("image-classification", PICTURES)
    client.push(PICTURES, "pictures", PLAIN)
    runs = {
        PLAIN: partial(client.ask, "pictures", PLAIN, image=b64encode(photo).decode()),
        TRANSFORMERS: lambda: theirs(Image.open(io.BytesIO(photo))),
    }
    rows, answers = in_turns("one photo", runs, 2 * rounds)
    assert answers[PLAIN][0]["label"] == answers[TRANSFORMERS][0]["label"], answers
    return rows


def speech(client: Client, rounds: int, folder: Path) -> list[Row]:
    sound, faster = _recording(), _faster_whisper(folder / "converted")
    theirs = transformers.pipeline("automatic-speech-recognition", SPEECH)
    client.push(SPEECH, "speech", PLAIN, ROUNDED)
    fields = {"audio": b64encode(sound).decode(), "language": "en"}
    options = {"language": "en", "without_timestamps": True, "temperature": 0}
    runs = {one: partial(client.ask, "speech", one, **fields) for one in (PLAIN, ROUNDED)} | {
        TRANSFORMERS: lambda: theirs(read_recording(sound, lambda: None), language="en"),
        FASTER: lambda: {"text": "".join(one.text for one in faster.transcribe(io.BytesIO(sound), **options)[0])},
    }
    rows, answers = in_turns("11 s of speech", runs, rounds)
    print(answers, flush=True)
    assert all("front" in one["text"].lower() for one in answers.values())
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
