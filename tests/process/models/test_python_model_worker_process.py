"""The process that runs the code of a model, with a small gateway in the test."""

import io
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import orjson
import pytest
from daemon_cluster import LATE_S
from PIL import Image

import agent
from agent.drivers.processes.blocking_channel import BlockingChannel, pair
from agent.drivers.processes.landlock_version import landlock_abi
from agent.drivers.processes.shared_memory import SharedSlots, doorbell_pair
from agent.drivers.system.linux_calls import memfd_create
from agent.drivers.training.trainer_client import check_confined
from agent.logic.bundles.code_bundle import CodeBundle, SourceFile
from agent.logic.distribution.manifest import digest_of_data
from agent.logic.serving.fair_queue import Priority, QueueTurn
from agent.logic.serving.shared_memory_doorbell import (
    RING_BYTES_MAX,
    AnswerRing,
    CallRing,
    InferRing,
    MoreRing,
    unpack_ring,
)
from agent.wire.worker_messages import (
    FROM_WORKER,
    TO_WORKER,
    AttachGateway,
    LivenessCheck,
    LoadModel,
    ModelLoaded,
    ModelRefused,
    Pong,
    WorkerReady,
)
from agent.wire.worker_settings import CodeSettings

pytestmark = pytest.mark.process

KEY = b"codemodl"
SLOT_BYTES = 1 << 20
PATIENCE_S = 60.0
SOON_S = 0.3 + LATE_S / 4
"""A deadline that leaves the code time to make its call; after it, a request is not even begun."""
READER = """
import time
from pathlib import Path

import numpy as np
from PIL.Image import Image

from letters import ALPHABET

WORDS = Path("words.txt").read_text().split()

def answer(image: Image, models, order: str = "read") -> dict:
    if order == "loop":
        while True:
            try:
                time.sleep(0.001)
            except Exception:
                pass
    if order == "fail":
        raise KeyError("a secret")
    if order == "fill":
        np.ones(1 << 28)
    if order == "write":
        Path("words.txt").write_text("other")
    print("reading", image.size)
    found = models.det(x=np.asarray(image, np.float64)[None])["y"]
    return {"word": WORDS[int(found.sum())], "letters": ALPHABET[:2]}
"""
COUNTER = """
from collections.abc import Iterator

def answer(until: int) -> Iterator[str]:
    try:
        for number in range(until):
            yield f"{number}"
    finally:
        print("counted")
"""
DET = {
    "name": "det",
    "versions": ["4"],
    "platform": "onnx_onnxv1",
    "inputs": [{"name": "x", "datatype": "FP32", "shape": [-1, -1, -1, 3]}],
    "outputs": [{"name": "y", "datatype": "INT64", "shape": [-1]}],
}


class Process:
    """A process for one model, seen from the control process and the gateway."""

    def __init__(self, folder: Path, files: dict[str, str], golden: str = "") -> None:
        ours, theirs = pair()
        self.log = folder / "log"
        command = [
            sys.executable,
            "-m",
            "agent.workers.python_models.python_model_worker",
            "--channel-fd",
            str(theirs.fileno()),
        ]
        environment = {"PYTHONPATH": str(Path(agent.__file__).parent.parent), "PYTHONUNBUFFERED": "1"}
        with self.log.open("wb") as log:
            self.child = subprocess.Popen(
                command, pass_fds=[theirs.fileno()], cwd="/", stdout=log, stderr=log, env=environment
            )
        theirs.close()
        self.channel = BlockingChannel(ours)
        self.channel.send(TO_WORKER.pack(CodeSettings(1 << 30, folder=str(folder))))
        self.number = 0
        self.attach()
        sources = (SourceFile(path, text.encode()) for path, text in sorted(files.items()))
        bundle = CodeBundle("serve.py", tuple(sources)).packed()
        descriptor = memfd_create("bundle")
        os.write(descriptor, bundle)
        digest = digest_of_data(bundle)
        load = LoadModel(KEY, "reader", "1", "berlin", digest, (), golden)
        self.channel.send(TO_WORKER.pack(load), [descriptor])
        os.close(descriptor)
        self.ready = self.told()
        assert isinstance(self.ready, WorkerReady)

    def attach(self) -> None:
        self.doorbell, theirs = doorbell_pair()
        self.calls_doorbell, calls_theirs = doorbell_pair()
        self.slots, self.calls_slots = (SharedSlots.create(count, SLOT_BYTES) for count in (1, 8))
        ends = theirs, self.slots, calls_theirs, self.calls_slots
        self.channel.send(TO_WORKER.pack(AttachGateway(1, self.slots.slot_bytes)), [end.fileno() for end in ends])
        for sock in (theirs, calls_theirs):
            sock.close()
        for sock in (self.doorbell, self.calls_doorbell):
            sock.settimeout(PATIENCE_S)

    def told(self) -> Any:
        frame = self.channel.receive()
        assert frame is not None, self.log.read_text()
        return FROM_WORKER.unpack(frame[0])

    def send(self, *inputs: tuple[str, bytes], left_s: float = PATIENCE_S) -> int:
        """Send a request with files."""
        parts = [len(content).to_bytes(4, "little") + content for _, content in inputs]
        described = [
            {"name": name, "datatype": "BYTES", "shape": [1], "parameters": {"binary_data_size": len(part)}}
            for (name, _), part in zip(inputs, parts, strict=True)
        ]
        header = json.dumps({"inputs": described}).encode()
        body = header + b"".join(parts)
        self.slots.slot(0)[: len(body)] = body
        self.number += 1
        now = time.monotonic()
        turn = QueueTurn(0, 1, Priority.NORMAL, 1000)
        ring = InferRing(self.number, 0, 0, len(body), len(header), KEY, now + left_s, now, turn)
        self.doorbell.send(ring.pack())
        return self.number

    def answer(self) -> tuple[AnswerRing, Any]:
        ring = unpack_ring(self.doorbell.recv(RING_BYTES_MAX))
        assert isinstance(ring, AnswerRing), self.log.read_text()
        assert ring.number == self.number
        return ring, json.loads(bytes(self.slots.slot(0)[: ring.body_bytes]))

    def take_call(self, run: Callable[[Any, memoryview], tuple[int, bytes, bytes]]) -> str:
        """Answer one call with the status, JSON and tensors that ``run`` returns; return the model's name."""
        ring = unpack_ring(self.calls_doorbell.recv(RING_BYTES_MAX))
        assert isinstance(ring, CallRing)
        slot = self.calls_slots.slot(ring.slot)
        name = bytes(slot[: ring.name_bytes]).decode()
        assert (ring.offset + ring.header_bytes) % 64 == 0
        body = slot[ring.offset : ring.offset + ring.body_bytes]
        header = json.loads(bytes(body[: ring.header_bytes]) or "null")
        status, text, tensors = run(header, body[ring.header_bytes :])
        slot[: len(text) + len(tensors)] = text + tensors
        answer = AnswerRing(ring.number, ring.slot, status, len(text) if tensors else None, len(text) + len(tensors))
        self.calls_doorbell.send(answer.pack())
        return name

    def end(self) -> None:
        self.doorbell.close()
        self.calls_doorbell.close()
        self.channel.close()
        self.child.wait(PATIENCE_S)


def describe_det(header: Any, _: memoryview) -> tuple[int, bytes, bytes]:
    assert header is None
    return 200, json.dumps(DET).encode(), b""


def run_det(header: Any, tensors: memoryview) -> tuple[int, bytes, bytes]:
    """Count the rows, as FP32 although the code gives float64."""
    (given,) = header["inputs"]
    assert (given["name"], given["datatype"]) == ("x", "FP32")
    rows = np.frombuffer(tensors, np.float32).reshape(given["shape"])
    output = {"name": "y", "datatype": "INT64", "shape": [1], "parameters": {"binary_data_size": 8}}
    return 200, orjson.dumps({"outputs": [output]}), np.array([rows.shape[1]], np.int64).tobytes()


def png(height: int) -> bytes:
    out = io.BytesIO()
    Image.new("RGB", (4, height)).save(out, "PNG")
    return out.getvalue()


@pytest.fixture(scope="module")
def reader(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Process]:
    files = {"serve.py": READER, "letters.py": "ALPHABET = 'abc'", "words.txt": "none one two three"}
    process = Process(tmp_path_factory.mktemp("reader"), files)
    loaded = process.told()
    assert isinstance(loaded, ModelLoaded), loaded
    assert loaded.providers == ("python",)
    yield process
    process.end()


def read(process: Process, height: int) -> Any:
    process.send(("image", png(height)))
    process.take_call(run_det)
    ring, content = process.answer()
    assert ring.status == 200, content
    return json.loads(content["outputs"][0]["data"][0])


def test_a_request_calls_another_model(reader: Process) -> None:
    check_confined(reader.ready.sandbox)
    assert "(not:" not in reader.ready.sandbox
    reader.send(("image", png(2)))
    assert reader.take_call(describe_det) == "det"
    assert reader.take_call(run_det) == "det"
    ring, content = reader.answer()
    assert (ring.status, ring.is_last) == (200, True)
    assert ring.ran.run_us > 0
    assert json.loads(content["outputs"][0]["data"][0]) == {"word": "two", "letters": "ab"}
    assert read(reader, 3)["word"] == "three", "the metadata is asked for once"
    assert reader.slots.running() == []
    assert "reading (4, 3)" in reader.log.read_text()


def test_errors_tell_the_client_type_and_line_and_the_log_everything(reader: Process) -> None:
    reader.send(("image", png(1)), ("order", b"fail"))
    ring, content = reader.answer()
    assert ring.status == 500
    assert content["error"] == "the code of model 'reader' failed at serve.py:20: KeyError"
    log = reader.log.read_text()
    assert "a secret" in log
    assert 'raise KeyError("a secret")' in log
    reader.send(("image", b"%PDF-1.4"))
    ring, content = reader.answer()
    assert ring.status == 400
    assert "'image' is not an image such as JPEG or PNG" in content["error"]
    reader.send(("image", png(1)), ("order", b"fill"))
    ring, content = reader.answer()
    assert ring.status == 503
    assert "needs more memory than it may use; raise serving.code.memory_mib" in content["error"]
    reader.send(("image", png(1)), ("order", b"write"))
    assert ("PermissionError" if landlock_abi() else "OSError") in reader.answer()[1]["error"]


def test_an_endless_loop_ends_at_the_deadline_or_with_its_client(reader: Process) -> None:
    reader.send(("image", png(1)), ("order", b"loop"), left_s=0.3)
    ring, content = reader.answer()
    assert ring.status == 504
    assert "deadline" in content["error"]
    number = reader.send(("image", png(1)), ("order", b"loop"))
    while not reader.slots.running():
        time.sleep(0.005)
    reader.channel.send(TO_WORKER.pack(LivenessCheck()))
    assert reader.told() == Pong()
    reader.slots.cancel(0, number)
    assert reader.answer()[0].status == 499
    # A call that nobody answers ends with its request, too.
    reader.send(("image", png(1)), left_s=SOON_S)
    assert reader.answer()[0].status == 504
    call = unpack_ring(reader.calls_doorbell.recv(RING_BYTES_MAX))
    assert isinstance(call, CallRing)
    assert reader.calls_slots.is_cancelled(call.slot, call.number)
    assert read(reader, 1)["word"] == "one"


def test_a_new_gateway_replaces_the_former_one(reader: Process) -> None:
    reader.send(("image", png(1)), ("order", b"loop"))
    while not reader.slots.running():
        time.sleep(0.005)
    reader.doorbell.close()
    reader.calls_doorbell.close()
    reader.attach()
    reader.send(("image", png(2)))
    reader.take_call(describe_det)
    reader.take_call(run_det)
    assert reader.answer()[0].status == 200


def test_a_generator_gives_its_answers_when_the_gateway_has_room(tmp_path: Path) -> None:
    golden = json.dumps(
        {
            "inputs": [{"name": "until", "shape": [1], "datatype": "BYTES", "data": ["2"]}],
            "outputs": [{"name": "output", "shape": [1], "datatype": "BYTES", "data": ["0"]}],
        }
    )
    process = Process(tmp_path, {"serve.py": COUNTER}, golden)
    loaded = process.told()
    assert isinstance(loaded, ModelLoaded), loaded
    assert loaded.service_us > 0
    number = process.send(("until", b"2"))
    for expected in (["0"], ["1"]):
        ring, content = process.answer()
        assert (ring.status, ring.is_last) == (200, False)
        assert content["outputs"][0]["data"] == expected
        process.doorbell.send(MoreRing(number).pack())
    ring, content = process.answer()
    assert (ring.status, ring.is_last, content["outputs"]) == (200, True, [])
    number = process.send(("until", b"1000000000"))
    process.answer()
    process.slots.cancel(0, number)
    process.doorbell.send(MoreRing(number).pack())
    ring, _ = process.answer()
    assert (ring.status, ring.is_last) == (499, True)
    assert process.log.read_text().count("counted") == 3
    process.end()


def test_code_that_fails_is_refused_with_its_reason(tmp_path: Path) -> None:
    process = Process(tmp_path, {"serve.py": "import os\nimport missing_library"})
    refused = process.told()
    assert isinstance(refused, ModelRefused)
    assert refused.reason == (
        "the model's code fails at serve.py:2; ModuleNotFoundError: No module named 'missing_library'"
        "; name its package in requirements.txt in the model's directory, and push that"
        "; or, at each site, install it into the agent's environment, and restart the agent"
    )
    process.end()
