"""The bodies and headers of the Open Inference Protocol v2, in OpenAPI's terms.

Source: kserve/open-inference-protocol ``open_inference_rest.yaml``.
"""

from agent.gateway.core.peer_calls import PRIORITY_HEADER
from agent.gateway.requests.headers import APPLICATION_HEADER, IDEMPOTENCY_CHARS_MAX, IDEMPOTENCY_HEADER, PERSON_HEADER
from agent.gateway.rest.openapi import (
    BODY_ERRORS,
    COUNT,
    FLAG,
    NAME,
    TEXT,
    Component,
    Schema,
    as_json,
    list_of,
    object_of,
    operation,
)
from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.fair_queue import APPLICATION_PATTERN, Priority
from agent.logic.serving.form_data import MULTIPART
from agent.logic.serving.plain_output_conversion import JSON, TYPES
from agent.logic.serving.request import HEADER_NAME

MODEL_ERRORS = (400, 403, 404)
MODEL_HEADERS = dict.fromkeys(("Atoll-Residency", "Atoll-Request-Id", "Atoll-Deadline-Ms"), TEXT)

_IDEMPOTENCY_KEY: Schema = {
    "type": "string",
    "pattern": f"^[A-Za-z0-9._:-]{{1,{IDEMPOTENCY_CHARS_MAX}}}$",
    "description": "The model runs at most once for a key. The same request with the same key gets the same answer",
}
_SIZE: Schema = {"type": "integer", "minimum": 0, "maximum": (1 << 31) - 1}
_FREE_SIZE: Schema = {"type": "integer", "minimum": -1}
_PRIORITY: Schema = {"enum": ["high", "normal", "low", "0", *(str(int(level)) for level in Priority)]}
_APPLICATION: Schema = {"type": "string", "pattern": f"^{APPLICATION_PATTERN}$"}
_DATATYPE: Schema = {"enum": list(DATATYPES)}
_DATA: Schema = {"type": "array", "description": "Flat in row-major order, or nested as the shape"}
_PARAMETERS: Schema = {"type": "object"}
_COMPUTE = ("compute_input", "compute_infer", "compute_output")
_TIMES = object_of({"count": COUNT, "ns": COUNT})
_PHASES = ("success", "fail", "queue", *_COMPUTE, "cache_hit", "cache_miss")
_MODEL_STATISTICS = object_of(
    {
        "name": NAME,
        "version": NAME,
        "last_inference": COUNT,
        "inference_count": COUNT,
        "execution_count": COUNT,
        "inference_stats": object_of(dict.fromkeys(_PHASES, _TIMES)),
        "batch_stats": list_of(object_of({"batch_size": COUNT, **dict.fromkeys(_COMPUTE, _TIMES)})),
        "memory_usage": list_of(object_of({})),
        "response_stats": object_of({}),
    }
)
_BINARY = {"binary_data_size": {**_SIZE, "description": "Its bytes follow the JSON, in order"}}
_RESHAPE = object_of({"shape": list_of(_FREE_SIZE)})
_CONFIG_TENSOR = object_of({"name": NAME, "data_type": NAME, "dims": list_of(_FREE_SIZE)}, reshape=_RESHAPE)
_FORMAT = {"enum": ["FORMAT_NONE", "FORMAT_NHWC", "FORMAT_NCHW"]}
_CONFIG_INPUT = object_of(
    {"name": NAME, "data_type": NAME, "dims": list_of(_FREE_SIZE), "format": _FORMAT}, reshape=_RESHAPE
)

DOCUMENT = Component("Document", {"type": "object", "required": ["openapi", "info", "paths"]})
SERVER_METADATA = Component("ServerMetadata", object_of({"name": NAME, "version": NAME, "extensions": list_of(NAME)}))
LIVE = Component("Live", object_of({"live": {"const": True}}))
READY = Component("Ready", object_of({"ready": FLAG}, error=NAME))
MODEL_READY = Component("ModelReady", object_of({"name": NAME, "ready": FLAG}))
TENSOR_METADATA = Component(
    "TensorMetadata", object_of({"name": NAME, "datatype": _DATATYPE, "shape": list_of(_FREE_SIZE)})
)
MODEL_METADATA = Component(
    "ModelMetadata",
    object_of(
        {
            "name": NAME,
            "versions": list_of(NAME),
            "platform": NAME,
            "inputs": list_of(TENSOR_METADATA),
            "outputs": list_of(TENSOR_METADATA),
        },
        parameters={"type": "object", "additionalProperties": {"type": "string"}},
    ),
)
MODEL_CONFIG = Component(
    "ModelConfig",
    object_of(
        {
            "name": NAME,
            "platform": NAME,
            "backend": NAME,
            "version_policy": object_of({"specific": object_of({"versions": list_of(NAME)})}),
            "max_batch_size": COUNT,
            "input": list_of(_CONFIG_INPUT),
            "output": list_of(_CONFIG_TENSOR),
        },
        model_transaction_policy=object_of({"decoupled": FLAG}),
    ),
)
STATISTICS = Component("Statistics", object_of({"model_stats": list_of(_MODEL_STATISTICS)}))
INDEX_REQUEST = Component("IndexRequest", {"type": "object", "properties": {"ready": FLAG}})
DONE = Component("Done", object_of({}))
LOAD_REQUEST = Component(
    "LoadRequest", {"type": "object", "properties": {"parameters": {"type": "object", "maxProperties": 0}}}
)
UNLOAD_REQUEST = Component(
    "UnloadRequest", {"type": "object", "properties": {"parameters": object_of({}, unload_dependents=FLAG)}}
)
REPOSITORY_INDEX = Component(
    "RepositoryIndex",
    list_of(object_of({"name": NAME, "version": NAME, "state": {"enum": ["READY", "UNAVAILABLE"]}, "reason": TEXT})),
)
INFER_REQUEST = Component(
    "InferRequest",
    {
        "type": "object",
        "required": ["inputs"],
        "properties": {
            "id": {"type": "string", "maxLength": 1024},
            "parameters": {
                "type": "object",
                "properties": {
                    "binary_data_output": FLAG,
                    "timeout": {**COUNT, "description": "Microseconds; 0: no limit of its own"},
                    "priority": {
                        "enum": [0, *map(int, Priority)],
                        "description": "1 high, 2 or 0 normal, 3 low; the header Atoll-Priority overrides it",
                    },
                },
            },
            "inputs": list_of(
                {
                    "type": "object",
                    "required": ["name", "datatype", "shape"],
                    "properties": {
                        "name": NAME,
                        "datatype": _DATATYPE,
                        "shape": list_of(_SIZE),
                        "data": _DATA,
                        "parameters": {"type": "object", "properties": _BINARY},
                    },
                }
            ),
            "outputs": list_of(
                {
                    "type": "object",
                    "required": ["name"],
                    "properties": {"name": NAME, "parameters": {"type": "object", "properties": {"binary_data": FLAG}}},
                }
            ),
        },
    },
)
PLAIN_REQUEST = Component(
    "PlainRequest",
    {
        "type": "object",
        "description": "The model's inputs by name: files and texts as form fields, or JSON values, with files in"
        " base64. Tensors are nested lists. If the model needs one input, it may be the whole body",
    },
)
PLAIN_ANSWER = Component(
    "PlainAnswer", {"description": "The model's output, or an object of its outputs by name. Tensors are nested lists"}
)
INFER_RESPONSE = Component(
    "InferResponse",
    object_of(
        {
            "model_name": NAME,
            "model_version": NAME,
            "outputs": list_of(
                object_of(
                    {"name": NAME, "datatype": _DATATYPE, "shape": list_of(_SIZE)},
                    data=_DATA,
                    parameters=object_of(_BINARY),
                )
            ),
        },
        id=TEXT,
        parameters=_PARAMETERS,
    ),
)

_BYTES = "application/octet-stream"
_INFERENCE_ERRORS = (*MODEL_ERRORS, *BODY_ERRORS, 409, 422, 429, 499, 500, 504)
_INFERENCE_HEADERS = {
    **MODEL_HEADERS,
    PRIORITY_HEADER: _PRIORITY,
    APPLICATION_HEADER: _APPLICATION,
    IDEMPOTENCY_HEADER: _IDEMPOTENCY_KEY,
    PERSON_HEADER: TEXT | {"description": "The key of the person whom the request is about, if the site keeps it"},
}
_BINARY_REQUEST = TEXT | {"description": f"{HEADER_NAME} bytes of JSON, then the binary tensors in order"}
_ONLY_INPUT = TEXT | {"description": "The only input that the model needs: a file, a text or JSON, of any Content-Type"}
INFER = operation(
    "Run a model",
    as_json(INFER_RESPONSE) | {_BYTES: {}},
    _INFERENCE_ERRORS,
    body=as_json(INFER_REQUEST) | {_BYTES: {"schema": _BINARY_REQUEST}},
    headers=_INFERENCE_HEADERS | {HEADER_NAME: TEXT},
)
ASK = operation(
    "Run a model with files, texts and JSON values in place of tensors",
    as_json(PLAIN_ANSWER) | {kind.partition(";")[0]: {} for kind in TYPES.values() if kind != JSON},
    _INFERENCE_ERRORS,
    body=as_json(PLAIN_REQUEST) | {_BYTES: {"schema": _ONLY_INPUT}, MULTIPART: {"schema": PLAIN_REQUEST}},
    headers=_INFERENCE_HEADERS,
)
