"""Makes up requests that a model may accept, from what it says of itself. The most likely one comes first."""

import io
import json
import math
import struct
import wave
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from agent.logic.serving.language_interface import UPSTREAM
from agent.logic.serving.language_tasks import EMBED, GENERATE, RERANK
from agent.logic.serving.model_signature import FREE, LANGUAGE, PYTHON, Signature, TensorSpec
from agent.logic.serving.named.model_names import ANY_COLUMN, BOOLEAN, DATE, IMAGE, TEXT, Column, names_of
from agent.logic.serving.onnx.ultralytics_signature import picture_signature
from agent.logic.serving.python_function_signature import formats_of, kinds_of, value_types_of

SENTENCE = "An atoll is a ring of coral islands."
QUESTION = "What is an atoll?"
SHOWN_VALUES_MAX = 64
"""Larger tensors are sent from a file."""
VALUES_MAX = 4 << 20
"""With two bytes each, they fit into a request."""
PICTURE_SIDE = 224
"""What most networks for images take."""
IMAGE_RANK = 4
SAMPLE_RATE = 16_000
_FIELDS: Mapping[str, Any] = {
    "question": QUESTION,
    "query": QUESTION,
    "candidate_labels": ["nature", "sport"],
    "table": {"atoll": ["Aldabra", "Bikini"]},
    "questions": {"nature": {"type": "noul", "instructions": "Is it about nature?"}},
    "word_boxes": [["atoll", [0, 0, 10, 10]]],
}
"""Values for the fields of Hugging Face's tasks."""
_PLAIN_VALUES: Mapping[str, Any] = {"int": 1, "float": 1.5, "bool": True, "str": SENTENCE}
_FORMATTED_VALUES: Mapping[str, Any] = {
    "table": [{"a": 1, "b": 2}, {"a": 3, "b": 4}],
    "series": [1, 2],
    "date": "2024-12-31",
    "date-time": "2024-12-31T12:00:00",
}
_UNTYPED_VALUES: tuple[Any, ...] = ([1, 2], SENTENCE, 1, {})
"""For parameters of code without a telling annotation."""


@dataclass(frozen=True, slots=True)
class Upload:
    """A file in a form."""

    name: str
    content: bytes


@dataclass(frozen=True, slots=True)
class Repeated:
    """A list of equal elements, which is made only when it is sent."""

    element: Any
    count: int


@dataclass(frozen=True, slots=True)
class ExampleRequest:
    """A POST with JSON, or with a form if it has files."""

    path: str
    fields: Mapping[str, Any] = field(default_factory=dict)
    repeated_count: int = 0
    """The number of elements in its ``Repeated`` lists."""

    @property
    def is_form(self) -> bool:
        """Whether a field is a file."""
        return bool(self.uploads)

    @property
    def uploads(self) -> dict[str, Upload]:
        """The fields that are files."""
        return {name: value for name, value in self.fields.items() if isinstance(value, Upload)}

    @property
    def form_texts(self) -> dict[str, str]:
        """The other fields, as a form has them."""
        others = {name: value for name, value in self.fields.items() if not isinstance(value, Upload)}
        return {name: value if isinstance(value, str) else compact_json(value) for name, value in others.items()}

    @property
    def probe_body(self) -> bytes:
        """The JSON with which to test it. A large model writes slowly, so it asks for one token only."""
        short = {"max_tokens": 1} if self.path.endswith("completions") else {}
        return compact_json({**self.fields, **short}).encode()


def compact_json(value: object) -> str:
    """Return fields of a request as JSON."""
    return json.dumps(value, separators=(",", ":"), default=lambda repeated: [repeated.element] * repeated.count)


def example_requests(signature: Signature) -> list[ExampleRequest]:
    """Return a few requests. A signature does not tell all that a model demands, so they have to be tried."""
    requests = _requests(picture_signature(signature) or signature)
    return [request for index, request in enumerate(requests) if request not in requests[:index]]


def has_guessed_content(signature: Signature) -> bool:
    """Whether a user's code needs a text or a table. Nothing tells what the text must say, or the table's columns."""
    if signature.platform != PYTHON or "task" in dict(signature.notes):
        return False
    kinds, formats = kinds_of(signature), formats_of(signature)
    required = kinds.inputs.keys() - kinds.optional
    return any(kinds.inputs[name] == "text" or formats.get(name) == "table" for name in required)


def _requests(signature: Signature) -> list[ExampleRequest]:
    if signature.platform == LANGUAGE:
        return _language_requests(signature)
    ask = f"/v2/models/{signature.name}/ask"
    names = names_of(signature)
    if names is not None and names.columns and not names.tensors_only:
        return [ExampleRequest(ask, {column.name: _cell(column) for column in names.columns})]
    kinds = kinds_of(signature)
    inputs = [spec for spec in signature.inputs if spec.name not in kinds.optional]
    if any(kinds.inputs[spec.name] != "tensor" for spec in inputs):
        is_masked = dict(signature.notes).get("task") == "fill-mask"
        texts = [f"An atoll is a ring of {mask}." for mask in ("[MASK]", "<mask>")] if is_masked else [SENTENCE]
        return [
            ExampleRequest(ask, {spec.name: _value(signature, spec, text, untyped) for spec in inputs})
            for text in texts
            for untyped in _UNTYPED_VALUES
        ]
    # An index or a length may have to be 0 or 1, and a convolution needs more than a few values.
    variants = ((2, 1), (1, 0), (PICTURE_SIDE, 1))
    return [_tensor_request(signature.name, inputs, size, integer) for size, integer in variants]


def _language_requests(signature: Signature) -> list[ExampleRequest]:
    notes, model = dict(signature.notes), {"model": signature.name}
    chat = {"messages": [{"role": "user", "content": QUESTION}], "max_tokens": 40}
    by_task = {
        GENERATE: [
            ExampleRequest("/v1/chat/completions", model | chat),
            # A base model has no chat template.
            ExampleRequest("/v1/completions", model | {"prompt": "An atoll is", "max_tokens": 40}),
        ],
        EMBED: [ExampleRequest("/v1/embeddings", model | {"input": SENTENCE})],
        RERANK: [ExampleRequest("/v1/rerank", model | {"query": QUESTION, "documents": [SENTENCE, "It rains."]})],
    }
    tasks = by_task if UPSTREAM in notes else json.loads(notes["tasks"])  # only its server knows an upstream's task
    return [request for task in tasks for request in by_task[task]]


def _cell(column: Column) -> Any:
    if classes := [name for name in column.classes if name and name != ANY_COLUMN]:
        return classes[0]
    if column.type == IMAGE:
        return _picture()
    return {TEXT: "atoll", DATE: column.spelling.write_day("2024-12-31"), BOOLEAN: True}.get(column.type, 1)


def _value(signature: Signature, spec: TensorSpec, text: str, untyped: Any) -> Any:
    kind = kinds_of(signature).inputs[spec.name]
    if kind == "tensor":
        return _nested(spec, _shape(spec, 2), 1)
    if kind == "audio" or (kind == "file" and spec.name == "audio"):
        return _sound()
    if kind == "image" or (kind == "file" and spec.name in ("image", "video")):
        return _picture()
    if kind == "file":
        return Upload("text.txt", SENTENCE.encode())
    if kind == "text":
        return known if isinstance(known := _FIELDS.get(spec.name), str) else text
    formatted = _FORMATTED_VALUES.get(formats_of(signature).get(spec.name, ""))
    return formatted or _FIELDS.get(spec.name) or _json_value(value_types_of(signature).get(spec.name, ""), untyped)


def _json_value(written: str, untyped: Any) -> Any:
    """Return a value of a type such as ``float?[]``."""
    written = written.removesuffix("?")
    if written.endswith("[]"):
        return [_json_value(written.removesuffix("[]"), untyped)] * 2
    return _PLAIN_VALUES.get(written, untyped)


def _tensor_request(model: str, inputs: list[TensorSpec], size: int, integer: int) -> ExampleRequest:
    shapes = {spec.name: _shape(spec, size) for spec in inputs}
    if sum(map(math.prod, shapes.values())) <= SHOWN_VALUES_MAX:
        fields = {spec.name: _nested(spec, shapes[spec.name], integer) for spec in inputs}
        return ExampleRequest(f"/v2/models/{model}/ask", fields)
    counts = {name: min(math.prod(shape), VALUES_MAX) for name, shape in shapes.items()}
    tensors = [
        {
            "name": spec.name,
            "datatype": spec.datatype.name,
            "shape": shapes[spec.name],
            "data": Repeated(_element(spec, integer), counts[spec.name]),
        }
        for spec in inputs
    ]
    return ExampleRequest(f"/v2/models/{model}/infer", {"inputs": tensors}, sum(counts.values()))


def _shape(spec: TensorSpec, size: int) -> list[int]:
    """Return the shape of one row, with ``size`` in the other free dimensions."""
    free = [1, 3, size, size] if len(spec.shape) == IMAGE_RANK else [1, *[size] * len(spec.shape)]
    if len(spec.shape) == IMAGE_RANK and spec.shape[-1] != FREE:  # the channels come last
        free[1] = size
    if len(spec.shape) == 1:
        free = [size]
    return [chosen if given == FREE else given for given, chosen in zip(spec.shape, free, strict=False)]


def _nested(spec: TensorSpec, shape: list[int], integer: int) -> Any:
    if not shape:
        return _element(spec, integer)
    if len(shape) == 1 and spec.datatype.kind == "float":
        return [*range(1, shape[0] + 1)]
    return [_nested(spec, shape[1:], integer)] * shape[0]


def _element(spec: TensorSpec, integer: int) -> Any:
    return {"bool": True, "integer": integer, "float": 0, "bytes": "atoll"}[spec.datatype.kind]


def _picture() -> Upload:
    """Return a grey gradient as a PNG file (ISO/IEC 15948)."""

    def chunk(kind: bytes, data: bytes) -> bytes:
        return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))

    header = struct.pack(">IIBBBBB", PICTURE_SIDE, PICTURE_SIDE, 8, 2, 0, 0, 0)  # 8 bits of RGB
    rows = b"".join(b"\0" + bytes([row]) * 3 * PICTURE_SIDE for row in range(PICTURE_SIDE))
    chunks = chunk(b"IHDR", header) + chunk(b"IDAT", zlib.compress(rows)) + chunk(b"IEND", b"")
    return Upload("picture.png", b"\x89PNG\r\n\x1a\n" + chunks)


def _sound() -> Upload:
    """Return a tone of one second as a WAV file."""
    file = io.BytesIO()
    with wave.open(file, "wb") as sound:
        sound.setparams((1, 2, SAMPLE_RATE, 0, "NONE", ""))
        sound.writeframes(b"".join(struct.pack("<h", round(8000 * math.sin(at / 8))) for at in range(SAMPLE_RATE)))
    return Upload("sound.wav", file.getvalue())
