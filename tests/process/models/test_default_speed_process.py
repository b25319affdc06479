"""A real image model with default settings: fused operators and idle cores, beside ONNX Runtime and a released site."""

import importlib.util
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import onnxruntime
import psutil
import pytest
import tritonclient.http as triton
from daemon_cluster import Daemon, admit, found, running, scratch, wait_for
from PIL import Image, ImageDraw
from released_sites import released_program

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]

PACKAGE = Path(importlib.util.find_spec("rapidocr_onnxruntime").origin).parent
DETECTOR = PACKAGE / "models/ch_PP-OCRv4_det_infer.onnx"
FUSED = "its operators are fused"


@pytest.fixture(scope="module")
def sites() -> Iterator[tuple[Daemon, Daemon]]:
    with scratch() as folder:
        new = found(folder, "new")
        old = admit(new, "old", extra=f'[discovery]\nseeds = ["{new.host}:7411"]\n')
        old.program = released_program(folder / "released")
        with running(new, old):
            for site in (new.start(), old.start()):
                site.wait_ready()
            wait_for(lambda: "old" in new.alive(), 30, "they meet", (new, old))
            assert FUSED in push(new, "det", "--everywhere")
            yield new, old


@pytest.fixture(scope="module")
def page() -> tuple[np.ndarray, np.ndarray]:
    """A picture with text, and what ONNX Runtime makes of it."""
    image = Image.new("RGB", (320, 256), "white")
    ImageDraw.Draw(image).text((20, 100), "Invoice 2026", "black", font_size=40)
    given = np.ascontiguousarray(np.asarray(image, np.float32).transpose(2, 0, 1)[None] / 127.5 - 1)
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(DETECTOR, options, ["CPUExecutionProvider"])
    (expected,) = session.run(None, {"x": given})
    assert expected.max() > 0.9
    return given, expected


def push(site: Daemon, name: str, *more: str) -> str:
    words = ("model", "push", str(DETECTOR), "--name", name, "--timeout", "200")
    return site.cli(*words, *more).stdout


def detect(site: Daemon, model: str, given: np.ndarray) -> np.ndarray:
    tensor = triton.InferInput("x", list(given.shape), "FP32")
    tensor.set_data_from_numpy(given)
    with triton.InferenceServerClient(site.http, network_timeout=100) as client:
        answer = client.infer(model, [tensor])
    return answer.as_numpy(answer.get_response()["outputs"][0]["name"])


def test_the_push_allows_fusion_and_a_released_site_serves_the_model_as_it_is(sites, page) -> None:
    (new, old), (given, expected) = sites, page
    assert new.cli("diff", "-", text=new.cli("get").stdout).stdout == ""
    assert np.array_equal(detect(old, "det", given), expected)
    assert 0 < np.abs(detect(new, "det", given) - expected).max() < 1e-3


def test_long_runs_get_more_threads_which_keep_the_answer_and_sleep_afterwards(sites, page) -> None:
    (new, _), (given, _) = sites, page
    worker = psutil.Process(new.pid_of("model-worker"))
    answers = [detect(new, "det", given)]

    def is_asleep() -> bool:
        before = worker.cpu_times().user
        time.sleep(0.5)
        return worker.cpu_times().user == before

    def shares_a_run() -> bool:
        """On a busy machine that happens only once in ten seconds, because it does not pay."""
        before = {thread.id: thread.user_time for thread in worker.threads()}
        answers.append(detect(new, "det", given))
        return sum(thread.user_time > before.get(thread.id, 1e9) for thread in worker.threads()) > 1

    wait_for(is_asleep, 100, "the second session is loaded", [new])
    if min(new.get("/1/status")["hardware"]["cores"], psutil.cpu_count(logical=False) or 2) > 1:
        wait_for(shares_a_run, 100, "a second thread computes", [new])
    assert all(np.abs(answer - answers[0]).max() < 1e-4 for answer in answers)
    wait_for(is_asleep, 20, "no thread spins", [new])


def test_a_version_that_was_published_unfused_keeps_its_answers(sites, page) -> None:
    (new, _), (given, expected) = sites, page
    push(new, "earlier", "--no-check")
    assert FUSED not in push(new, "earlier")
    assert np.array_equal(detect(new, "earlier", given), expected)
