"""Code around models, as applications use it: over HTTP without tensors, and with Triton's clients."""

import http.client
import json
import queue
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import tritonclient.grpc as triton
import tritonclient.http as triton_http
from PIL import Image
from serving_models import CLS, raw_runtime
from serving_site import ServingSite, found, join, open_site

from agent.wire.gateway_control_messages import KnownModel, model_key
from agent.wire.membership_records import Served
from tests.unit.workers.small_decoder import END, language_notes, small_decoder

pytestmark = pytest.mark.process

THUMBNAIL = """
from PIL.Image import Image

def answer(image: Image, size: int = 2) -> Image:
    return image.resize((size, size))
"""
COUNT = """
import time
from collections.abc import Iterator

def answer(until: int) -> Iterator[dict]:
    for number in range(until):
        yield {"number": number}
        time.sleep(0.02)
    if until == 3:
        raise RuntimeError("a secret")
"""
REPEAT = """
import time
from collections.abc import Iterator
from typing import TypedDict

import numpy as np

Integers = np.ndarray[tuple[int], np.dtype[np.int32]]
Milliseconds = np.ndarray[tuple[int], np.dtype[np.uint32]]

class Response(TypedDict):
    OUT: Integers

def answer(IN: Integers, DELAY: Milliseconds, WAIT: Milliseconds) -> Iterator[Response]:
    for value, delay in zip(IN, DELAY):
        time.sleep(int(delay) / 1e6)
        yield {"OUT": np.array([value])}
"""
"""Triton's model for its example ``simple_grpc_custom_repeat.py``, a thousand times faster."""
ENSEMBLE = """
import numpy as np
from PIL.Image import Image

def answer(INPUT: Image, models) -> dict[str, float]:
    pixels = np.asarray(INPUT.convert("RGB").resize((192, 48)), np.float32)
    scores = models.cls(x=pixels.transpose(2, 0, 1)[None] / 127.5 - 1)
    return dict(zip(["upright", "upside down"], next(iter(scores.values()))[0].tolist()))
"""
"""What Triton's example ``ensemble_image_client.py`` asks."""


@pytest.fixture(scope="module")
def sites(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[ServingSite, ServingSite]]:
    """paris runs the code; berlin knows it."""
    folder = tmp_path_factory.mktemp("asking")
    founder = found(folder / "berlin")
    keys = join(founder, folder / "keys", "paris", "FR")
    with ExitStack() as stack:
        berlin = stack.enter_context(open_site(founder, folder / "b" / "blobs"))
        paris = stack.enter_context(open_site(keys, folder / "p" / "blobs", host="127.0.0.2"))
        (folder / "p").mkdir()
        paris.start_worker()
        paris.serve("cls", CLS)
        models = {
            "thumbnail": THUMBNAIL,
            "count": COUNT,
            "repeat_int32": REPEAT,
            "preprocess_inception_ensemble": ENSEMBLE,
        }
        for name, source in models.items():
            paris.serve_code(name, source)
        known = tuple(KnownModel(model_key(name, "1"), name, "1", True, ()) for name in models)
        berlin.show(known=known, sites=(paris.as_remote(),))
        yield berlin, paris


def curl(site: ServingSite, model: str, *arguments: str) -> tuple[str, bytes]:
    """Status and content type of the answer, and its body."""
    url = f"http://{site.host}:{site.http_port}/v2/models/{model}/ask"
    command = ["curl", "-sN", "-w", "%{stderr}%{http_code} %{content_type}", *arguments, url]
    done = subprocess.run(command, capture_output=True, check=True, timeout=60)
    return done.stderr.decode(), done.stdout


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("page") / "page.jpg"
    Image.linear_gradient("L").resize((200, 60)).save(path)
    return path


def test_a_picture_is_answered_with_a_picture_at_every_site(sites: Any, page: Path, tmp_path: Path) -> None:
    for site in sites:
        for arguments in (("-F", f"image=@{page}", "-F", "size=2"), ("--data-binary", f"@{page}")):
            told, body = curl(site, "thumbnail", *arguments)
            assert told == "200 image/png", body
            (tmp_path / "small.png").write_bytes(body)
            with Image.open(tmp_path / "small.png") as small:
                assert small.size == (2, 2)
        told, body = curl(site, "thumbnail", "-d", "page.jpg")
        assert told == "400 application/json"
        expected = "image: expected an image file, given a text of 8 characters"
        assert json.loads(body) == {"error": expected}


def test_several_answers_are_events_at_every_site(sites: Any) -> None:
    for site in sites:
        told, body = curl(site, "count", "-d", "2")
        assert told == "200 text/event-stream"
        assert body == b'data: {"number":0}\n\ndata: {"number":1}\n\n'
        told, body = curl(site, "count", "-d", "3")
        events = body.split(b"\n\n")
        assert events[2] == b'data: {"number":2}'
        assert events[3].startswith(b'event: error\ndata: {"error":')
        assert b"RuntimeError" in events[3]
        assert b"secret" not in events[3]


def take(responses: queue.Queue[Any], result: Any, error: Any) -> None:
    responses.put(error or result)


def test_code_stops_when_its_client_leaves(sites: Any, request) -> None:
    """Its only process is free again at once, and not after twenty minutes."""
    for site in sites:  # no deadline frees the process either
        site.configure(limits=replace(site.settings.limits, deadline_max_s=3600.0))
        request.addfinalizer(site.configure)
    for site in sites:
        with closing(http.client.HTTPConnection(site.host, site.http_port, timeout=60)) as client:
            client.request("POST", "/v2/models/count/ask", b"60000")
            assert client.getresponse().readline() == b'data: {"number":0}\n'
        with triton.InferenceServerClient(f"{site.host}:{site.grpc_port}") as caller:
            responses: queue.Queue[Any] = queue.Queue()
            number = triton.InferInput("until", [1], "BYTES")
            number.set_data_from_numpy(np.array([b"60000"], object))
            caller.start_stream(partial(take, responses))
            caller.async_stream_infer("count", [number])
            assert json.loads(responses.get(timeout=60).as_numpy("output")[0]) == {"number": 0}
            caller.stop_stream(cancel_requests=True)
        assert curl(site, "count", "-d", "1")[1] == b'data: {"number":0}\n\n'


def test_tritons_decoupled_client_gets_each_response(sites: Any) -> None:
    """As in Triton's example ``simple_grpc_custom_repeat.py``."""
    values = np.arange(100, 110, dtype=np.int32)
    inputs = []
    for name, array in (("IN", values), ("DELAY", np.full(10, 1000, np.uint32)), ("WAIT", np.array([1000], np.uint32))):
        datatype = "INT32" if name == "IN" else "UINT32"
        inputs.append(triton.InferInput(name, list(array.shape), datatype))
        inputs[-1].set_data_from_numpy(array)
    for site in sites:
        responses: queue.Queue[Any] = queue.Queue()
        with triton.InferenceServerClient(f"{site.host}:{site.grpc_port}") as client:
            config = client.get_model_config("repeat_int32").config
            assert config.model_transaction_policy.decoupled
            client.start_stream(partial(take, responses))
            outputs = [triton.InferRequestedOutput("OUT")]
            ask = partial(client.async_stream_infer, "repeat_int32", inputs, outputs=outputs)
            ask()
            ask(enable_empty_final_response=True)
            got = [responses.get(timeout=60) for _ in range(21)]
        finals = [result.get_response().parameters["triton_final_response"].bool_param for result in got]
        assert finals == [False] * 20 + [True]
        assert [result.as_numpy("OUT").tolist() for result in got[:20]] == [[number] for number in values] * 2


def test_tritons_image_client_gets_classes_of_a_file(sites: Any, page: Path) -> None:
    """As in Triton's example ``ensemble_image_client.py``."""
    pixels = np.asarray(Image.open(page).convert("RGB").resize((192, 48)), np.float32)
    session = raw_runtime(CLS)
    given = {session.get_inputs()[0].name: pixels.transpose(2, 0, 1)[None] / 127.5 - 1}
    scores = session.run(None, given)[0][0]
    best = int(np.argmax(scores))
    model = "preprocess_inception_ensemble"
    for site in sites:
        with triton_http.InferenceServerClient(f"{site.host}:{site.http_port}") as client:
            assert client.get_model_config(model)["max_batch_size"] == 1
            file = triton_http.InferInput("INPUT", [1, 1], "BYTES")
            file.set_data_from_numpy(np.array([[page.read_bytes()]], object))
            output = triton_http.InferRequestedOutput("output", class_count=1)
            found = client.infer(model, [file], outputs=[output]).as_numpy("output")
        (value, index, label) = found[0][0].decode().split(":")
        assert float(value) == pytest.approx(float(scores[best]), abs=1e-4)
        assert (int(index), label) == (best, ["upright", "upside down"][best])


def test_a_text_two_sites_away_ends_with_its_client_and_no_other_does(
    sites: tuple[ServingSite, ServingSite], tmp_path: Path
) -> None:
    """berlin knows only rome, which knows that paris has the model."""
    berlin, paris = sites
    loaded = paris.serve_language("smol", small_decoder(notes=language_notes(4096)), requests=3)
    known = KnownModel(loaded.key, "smol", "1", True, (), kind_name="language")

    def ask(question: str, **more: Any) -> http.client.HTTPResponse:
        client = http.client.HTTPConnection(berlin.host, berlin.http_port, timeout=60)
        request = {"model": "smol", "prompt": question, "seed": 1, **more}
        client.request("POST", "/v1/completions", json.dumps(request), {"Connection": "close"})
        answer = client.getresponse()
        assert (answer.status, answer.headers["Atoll-Served-By"]) == (200, "paris")
        return answer

    keys = join(berlin.keys, tmp_path / "keys", "rome", "IT")
    with open_site(keys, tmp_path / "blobs", host="127.0.0.3") as rome:
        rome.show(known=(known,), sites=(paris.as_remote(),))
        serving = rome.as_remote(serving=(Served(known.key, 1),))
        berlin.show(known=(*berlin.view.known, known), sites=(*berlin.view.sites, serving))
        berlin.wait_ready("smol")
        endless = {"logit_bias": {str(END): -100}}  # else it might end before its client leaves
        left = ask("leave", stream=True, max_tokens=3000, **endless)
        kept = ask("stay", stream=True, max_tokens=3000)
        for response in (left, kept):
            assert response.readline().startswith(b"data: {")
        left.close()
        cancelled = b'nv_inference_request_failure{model="smol",version="1",reason="CANCELED"} 1\n'
        for site in (berlin, rome, paris):
            site.wait(lambda site=site: cancelled in site.get("/metrics")[2])
        assert kept.read().endswith(b"data: [DONE]\n\n")
        for cached in (0, 80):
            usage = json.loads(ask("Once upon " * 8, max_tokens=2).read())["usage"]
            assert usage["prompt_tokens_details"]["cached_tokens"] == cached
        assert cancelled in paris.get("/metrics")[2]
