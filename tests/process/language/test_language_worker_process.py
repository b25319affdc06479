"""The process that generates text, with a small decoder and a small gateway in the test."""

import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
from smollm import smollm

import agent
from agent.drivers.processes.blocking_channel import BlockingChannel, pair
from agent.drivers.processes.shared_memory import SharedSlots, doorbell_pair
from agent.drivers.system.linux_calls import memfd_create
from agent.features.language.cli.encoder_conversion import converted_encoder, golden_of
from agent.features.language.cli.language_conversion import GOLDEN, converted
from agent.logic.distribution.manifest import digest_of_data
from agent.logic.serving.fair_queue import Priority, QueueTurn
from agent.logic.serving.shared_memory_doorbell import RING_BYTES_MAX, AnswerRing, InferRing, MoreRing, unpack_ring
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
from agent.wire.worker_settings import LanguageSettings
from tests.unit.workers.small_decoder import language_notes, small_decoder
from tests.unit.workers.small_encoder import encoder_folder

END_OF_TURN = 2
"""SmolLM2's token ``<|im_end|>``."""

pytestmark = pytest.mark.process

KEY = b"language"
CUDA = "CUDAExecutionProvider"
SLOT_BYTES = 1 << 20
PATIENCE_S = 60.0
TURN = QueueTurn(0, 1, Priority.NORMAL, 1000)


class Connection:
    """One connection of the gateway, for one request at a time."""

    def __init__(self, channel: BlockingChannel) -> None:
        self.doorbell, theirs = doorbell_pair()
        self.doorbell.settimeout(PATIENCE_S)
        self.slots = SharedSlots.create(1, SLOT_BYTES)
        attach = TO_WORKER.pack(AttachGateway(1, self.slots.slot_bytes))
        channel.send(attach, [theirs.fileno(), self.slots.fileno()])
        theirs.close()
        self.number = 0

    def ask(self, left_s: float = PATIENCE_S, **request: Any) -> None:
        content = json.dumps(request)
        body = json.dumps(
            {"inputs": [{"name": "request", "datatype": "BYTES", "shape": [1], "data": [content]}]}
        ).encode()
        self.slots.slot(0)[: len(body)] = body
        self.number += 1
        now = time.monotonic()
        ring = InferRing(self.number, 0, 0, len(body), None, KEY, now + left_s, now, TURN)
        self.doorbell.send(ring.pack())

    def answer(self) -> tuple[AnswerRing, dict[str, Any]]:
        ring = unpack_ring(self.doorbell.recv(RING_BYTES_MAX))
        assert isinstance(ring, AnswerRing)
        assert ring.number == self.number
        content = json.loads(bytes(self.slots.slot(0)[: ring.body_bytes]))
        return ring, json.loads(content["outputs"][0]["data"][0]) if ring.status == 200 else content

    def more(self, deadline: float = 0.0) -> None:
        self.doorbell.send(MoreRing(self.number, deadline).pack())

    def whole(self, **request: Any) -> tuple[list[dict[str, Any]], AnswerRing]:
        self.ask(**request)
        pieces = []
        while True:
            ring, piece = self.answer()
            pieces.append(piece)
            if ring.is_last:
                return pieces, ring
            self.more()


class Worker:
    def __init__(self, log: Path, cache_mib: int = 32) -> None:
        ours, theirs = pair()
        command = [
            sys.executable,
            "-m",
            "agent.features.language.workers.language_worker",
            "--channel-fd",
            str(theirs.fileno()),
        ]
        environment = {"PYTHONPATH": str(Path(agent.__file__).parent.parent)}
        with log.open("wb") as output:
            self.child = subprocess.Popen(
                command, pass_fds=[theirs.fileno()], cwd="/", env=environment, stdout=output, stderr=output
            )
        theirs.close()
        self.log, self.channel = log, BlockingChannel(ours)
        settings = LanguageSettings(cache_mib << 20, threads=1, requests=3, memory_bytes=2 << 30)
        self.channel.send(TO_WORKER.pack(settings))
        self.ready = self.told()

    def told(self) -> Any:
        frame = self.channel.receive()
        assert frame is not None, self.log.read_text()
        return FROM_WORKER.unpack(frame[0])

    def load(self, model: bytes, golden: str = "", weights: bytes = b"") -> Any:
        descriptors, digests = [], []
        for content in (model, weights) if weights else (model,):
            descriptors.append(memfd_create("model"))
            os.write(descriptors[-1], content)
            digests.append(digest_of_data(content))
        message = LoadModel(KEY, "smol", "1", "berlin", digests[0], (CUDA,), golden, 0.0, *digests[1:])
        self.channel.send(TO_WORKER.pack(message), descriptors)
        for descriptor in descriptors:
            os.close(descriptor)
        return self.told()


@pytest.fixture(scope="module")
def worker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Worker]:
    """A process that has refused two models and loaded the third."""
    found = Worker(tmp_path_factory.mktemp("language") / "log")
    assert isinstance(found.ready, WorkerReady)
    assert found.ready.runtime.startswith("onnxruntime ")
    refused = found.load(small_decoder())
    assert isinstance(refused, ModelRefused)
    assert "not a language model" in refused.reason
    model = small_decoder(notes=language_notes())
    request = {"name": "request", "datatype": "BYTES", "shape": [1], "data": ['{"prompt": "a"}']}
    golden = json.dumps({"inputs": [request], "outputs": [request | {"name": "response"}]})
    refused = found.load(model, golden)
    assert isinstance(refused, ModelRefused)
    assert "fails its smoke test (golden question)" in refused.reason
    loaded = found.load(model)
    assert isinstance(loaded, ModelLoaded), loaded
    assert (loaded.providers == (CUDA,)) != bool(loaded.passed_over), loaded
    metadata = json.loads(loaded.metadata)
    assert metadata["platform"] == "language"
    assert (metadata["parameters"]["context_length"], loaded.context_tokens) == ("1024", 1024)
    yield found
    found.channel.close()
    assert found.child.wait(PATIENCE_S) == 0, found.log.read_text()


@pytest.fixture
def connections(worker: Worker) -> Iterator[list[Connection]]:
    with contextlib.ExitStack() as closing:
        made = [Connection(worker.channel) for _ in range(3)]
        for link in made:
            closing.callback(link.doorbell.close)
            closing.callback(link.slots.close)
        yield made


def text_of(pieces: list[dict[str, Any]]) -> str:
    return "".join(piece["text"] for piece in pieces)


def by_schema(schema: dict[str, Any]) -> dict[str, Any]:
    return {"prompt": "a", "response_format": {"type": "json_schema", "json_schema": {"schema": schema}}}


CHAIN = {
    "$ref": "#/$defs/0",
    "$defs": {"5000": {}} | {str(at): {"items": {"$ref": f"#/$defs/{at + 1}"}} for at in range(5000)},
}
"""It overflows llguidance's stack."""


@pytest.mark.parametrize(
    "content",
    [
        by_schema(CHAIN),
        by_schema({"const": "ab " * 330_000}),
        {"prompt": "a", "tools": [{"type": "function", "function": {"name": "f", "parameters": CHAIN}}]},
    ],
    ids=["stack", "memory", "tools"],
)
def test_a_schema_beyond_the_limits_is_refused_and_other_requests_go_on(
    connections: list[Connection], content: dict[str, Any]
) -> None:
    other, harmful, _ = connections
    other.ask(**by_schema({"const": "a" * 200}))
    ring, piece = other.answer()
    (refusal,), refused = harmful.whole(**content)
    assert refused.status == 400
    assert "the JSON schema or the tools take too much time or memory" in refusal["error"]
    text = piece["text"]
    while not ring.is_last:
        other.more()
        ring, piece = other.answer()
        text += piece["text"]
    assert json.loads(text) == "a" * 200


def test_a_template_beyond_the_limits_is_refused_and_no_process_stays(tmp_path: Path) -> None:
    template = (
        "{{ ('a' * size | default(1))[0] }}{% for a in range(rounds | default(0)) %}{% for b in range(rounds) %}{% "
        "endfor %}{% endfor %}"
    )
    worker = Worker(tmp_path / "log")
    worker.load(small_decoder(notes=language_notes() | {"atoll.language.chat_template": template}))
    (server,) = psutil.Process(worker.child.pid).children()
    connection = Connection(worker.channel)
    request = {"messages": [{"role": "user", "content": "?"}], "max_tokens": 3}
    for options in ({"size": 1 << 30}, {"rounds": 99_999}):
        (refusal,), ring = connection.whole(**request, chat_template_kwargs=options)
        assert ring.status == 400
        assert "the prompt takes too much time or memory" in refusal["error"]
    assert connection.whole(**request, response_format={"type": "json_object"})[1].status == 200
    assert not psutil.wait_procs(server.children(), PATIENCE_S)[1]
    connection.doorbell.close()
    connection.slots.close()
    worker.channel.close()
    assert worker.child.wait(PATIENCE_S) == 0
    with contextlib.suppress(psutil.NoSuchProcess):  # init may be slow to remove it
        while server.status() != psutil.STATUS_ZOMBIE:
            os.sched_yield()


def test_text_comes_in_pieces_and_ends_with_usage(connections: list[Connection]) -> None:
    asked = {"prompt": "Once upon a time", "temperature": 0, "max_tokens": 40, "logprobs": 1}
    pieces, ring = connections[0].whole(**asked)
    assert len(pieces) > 1  # what is written before the gateway takes a piece is in the next one
    assert pieces[-1]["finish_reason"] in ("length", "stop")
    usage = pieces[-1]["usage"]
    assert usage["prompt_tokens"] == 17
    assert sum(len(piece["logprobs"]) for piece in pieces) in (
        usage["completion_tokens"],
        usage["completion_tokens"] - 1,
    )
    assert ring.ran.run_us > 0
    whole, _ = connections[0].whole(**asked, stream=False)
    assert len(whole) == 1
    assert whole[0]["text"] == text_of(pieces)
    assert whole[0]["usage"]["prompt_tokens_details"]["cached_tokens"] == 16


def test_a_schema_is_kept_and_errors_say_what_is_wrong(connections: list[Connection]) -> None:
    schema = {
        "type": "object",
        "properties": {"ok": {"type": "boolean"}},
        "required": ["ok"],
        "additionalProperties": False,
    }
    wanted = {"type": "json_schema", "json_schema": {"name": "x", "schema": schema}}
    messages = [{"role": "user", "content": "Fine?"}]
    pieces, _ = connections[0].whole(messages=messages, response_format=wanted, max_tokens=500, seed=1)
    assert isinstance(json.loads(text_of(pieces))["ok"], bool)
    for request, status, code, text in (
        ({"prompt": "a" * 2000}, 400, "context_length_exceeded", "has 2001 tokens, and the model takes 1024"),
        ({"prompt": "a", "best_of": 3}, 400, None, "'best_of' is not supported"),
    ):
        connections[0].ask(**request)
        ring, error = connections[0].answer()
        assert (ring.status, error.get("code"), ring.is_last) == (status, code, True)
        assert text in error["error"]


def test_streams_go_on_beside_one_that_nobody_reads_and_one_that_is_cancelled(
    worker: Worker, connections: list[Connection]
) -> None:
    slow, cancelled, quick = connections
    endless = {"prompt": "b", "max_tokens": 900, "stop": "never"}
    slow.ask(**endless)
    slow.answer()  # and nothing more is taken
    cancelled.ask(**endless, seed=4)
    cancelled.answer()
    cancelled.slots.cancel(0, cancelled.number)
    cancelled.more()
    assert cancelled.answer()[0].status == 499
    for _ in range(3):
        assert quick.whole(prompt="c", max_tokens=5)[0][-1]["usage"]["completion_tokens"] <= 5
    worker.channel.send(TO_WORKER.pack(LivenessCheck()))
    assert isinstance(worker.told(), Pong)
    late = connections[1]
    late.ask(prompt="d" * 900, left_s=0.0)
    assert late.answer()[0].status == 504


@pytest.mark.timeout(300)  # it may have to be downloaded
def test_a_real_model_knows_the_capital_of_france_and_calls_a_function(tmp_path: Path) -> None:
    worker = Worker(tmp_path / "log", 256)
    with converted(smollm()) as (graph, weights):
        loaded = worker.load(graph.content.read(), GOLDEN, weights.content.read())
    assert isinstance(loaded, ModelLoaded), loaded
    connection = Connection(worker.channel)
    question = {"role": "user", "content": "What is the capital of France?"}
    # After "Paris." the end of the turn leads " It" by less than 0.02, and processors round 8-bit products differently.
    # Every other token leads by more than 1, and the end is far behind there.
    ends = {str(END_OF_TURN): 1}
    pieces, _ = connection.whole(messages=[question], temperature=0, max_tokens=20, logit_bias=ends)
    assert text_of(pieces) == "The capital of France is Paris."
    assert pieces[-1]["finish_reason"] == "stop"
    place = {
        "type": "object",
        "required": ["city", "unit"],
        "properties": {"city": {"type": "string"}, "unit": {"enum": ["celsius", "fahrenheit"]}},
    }
    weather = {"name": "weather", "description": "The weather of a city", "parameters": place}
    pieces, _ = connection.whole(
        messages=[{"role": "user", "content": "How is the weather in Paris?"}],
        temperature=0,
        max_tokens=100,
        tools=[{"type": "function", "function": weather}],
        tool_choice="required",
    )
    assert (text_of(pieces), pieces[-1]["finish_reason"]) == ("", "tool_calls")
    calls = [call["function"] for piece in pieces for call in piece.get("tool_calls", ())]
    assert calls[0]["name"] == "weather"
    arguments = json.loads("".join(call["arguments"] for call in calls))
    assert arguments["city"] == "Paris"
    assert arguments["unit"] in ("celsius", "fahrenheit")
    connection.doorbell.close()
    connection.slots.close()
    worker.channel.close()
    assert worker.child.wait(PATIENCE_S) == 0


def test_an_encoder_answers_several_connections_together(tmp_path: Path) -> None:
    encoder = Worker(tmp_path / "log")
    with converted_encoder(encoder_folder(tmp_path / "small"), "embedding") as (graph,):
        loaded = encoder.load(graph.content.read(), golden_of("embedding"))
    assert isinstance(loaded, ModelLoaded), loaded
    assert json.loads(loaded.metadata)["parameters"]["tasks"] == '["embedding"]'
    one, other, wrong = (Connection(encoder.channel) for _ in range(3))
    texts = ["the truck brings parcels " * count for count in (1, 9, 2, 12)] * 20
    (alone,), ring = other.whole(task="embedding", input=texts[1])
    assert (alone["usage"]["prompt_tokens"], ring.ran.prompt_tokens) == (38, 38)
    one.ask(task="embedding", input=texts)
    other.ask(task="embedding", input=texts[1])
    wrong.ask(prompt="Hi")
    vector = pytest.approx(alone["data"][0]["embedding"], abs=1e-6)
    assert other.answer()[1]["data"][0]["embedding"] == vector
    ring, refused = wrong.answer()
    assert (ring.status, "turns texts into vectors" in refused["error"]) == (400, True)
    found = one.answer()[1]["data"]
    assert [each["index"] for each in found] == [*range(80)]
    assert found[-3]["embedding"] == vector
    one.ask(task="embedding", input=texts, left_s=0.0)
    assert one.answer()[0].status == 504
    wrong.ask(task="embedding", input=[])
    assert "empty list" in wrong.answer()[1]["error"]
    encoder.channel.close()
    assert encoder.child.wait(PATIENCE_S) == 0, encoder.log.read_text()
    for connection in (one, other, wrong):
        connection.doorbell.close()
        connection.slots.close()
