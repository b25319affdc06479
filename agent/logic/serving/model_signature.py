"""Signature of a model: names, datatypes and shapes of inputs and outputs, and their JSON forms."""

from math import prod
from typing import Any

import orjson

from agent.foundation.errors import Malformed
from agent.foundation.frozen_struct import Struct
from agent.logic.serving.datatypes import DATATYPES, Datatype

PLATFORM = "onnx_onnxv1"
"""The Open Inference Protocol's name for ONNX models."""
PYTHON = "python"
"""Platform of models that are Python code (``agent.logic.serving.python_function_signature``)."""
LANGUAGE = "language"
"""Platform of language models."""
TABLE_LIBRARY = "library"
"""Platform of models of tables that are not converted. They have the tensors and notes of converted ones."""
FREE = -1
"""A dimension chosen by each request."""
CHANNELS = (1, 3, 4)
"""Numbers of channels that mark an image: grey, RGB, RGBA."""
BATCH_ROWS_MAX = 64
"""Largest recommended batch; larger ones are accepted, but hardly get cheaper per row and delay everybody else."""
HEADER_BYTES = 4096
"""Space for the JSON beside the tensors of a batch."""

_CONFIG_TYPES = {"BYTES": "TYPE_STRING"}


class TensorSpec(Struct):
    """One input or output of a model."""

    name: str
    datatype: Datatype
    shape: tuple[int, ...]
    """``FREE`` where the request chooses the dimension."""
    is_any_shape: bool = False
    """True if the request chooses the number of dimensions, too; ``shape`` is then ``(FREE,)``. Only for code."""
    is_optional: bool = False
    """True for an input that the request may leave out. Only for code."""


class Signature(Struct):
    """The inputs and outputs of one model version."""

    name: str
    version: str
    inputs: tuple[TensorSpec, ...]
    outputs: tuple[TensorSpec, ...]
    others: tuple[str, ...] = ()
    """Other versions of the model that can be requested now, by number."""
    batch_max: int | None = None
    """``max_batch_size`` set by a client when it loaded the model; None = computed."""
    notes: tuple[tuple[str, str], ...] = ()
    """What the exporter stored in the file, such as labels, by key."""
    platform: str = PLATFORM
    """``PLATFORM``, ``PYTHON``, ``LANGUAGE`` or ``TABLE_LIBRARY``."""

    def metadata(self) -> bytes:
        """Model metadata as the protocol's JSON (``GET /v2/models/M``)."""
        notes = {"parameters": dict(self.notes)} if self.notes else {}
        return orjson.dumps(self.description() | notes)

    def description(self) -> dict[str, Any]:
        """Model metadata as Python objects, without the notes, for which gRPC has no field."""
        return {
            "name": self.name,
            "versions": [self.version, *self.others],
            "platform": self.platform,
            "inputs": [_describe(spec) for spec in self.inputs],
            "outputs": [_describe(spec) for spec in self.outputs],
        }

    @property
    def takes_batches(self) -> bool:
        """Whether the first dimension of each input and output is free.

        By convention that is the batch, as in Triton's ONNX backend. It does not mean that requests of several
        clients may run together. Code is called once for each request, whatever its dimensions mean.
        """
        specs = self.inputs + self.outputs
        is_free = bool(self.inputs) and all(spec.shape[:1] == (FREE,) for spec in specs)
        return is_free and self.platform != PYTHON

    @property
    def takes_rows(self) -> bool:
        """Whether the first dimension of each input is free.

        Outputs do not matter here: converters of scikit-learn omit their shapes.
        """
        return bool(self.inputs) and all(spec.shape[:1] == (FREE,) for spec in self.inputs)

    def config(self, request_bytes_max: int) -> bytes:
        """Triton's model configuration as JSON, as far as it applies to this runtime."""
        return orjson.dumps(self.configuration(request_bytes_max))

    def configuration(self, request_bytes_max: int) -> dict[str, Any]:
        """Model configuration as Python objects.

        Args:
            request_bytes_max: the size limit of requests and answers; ``max_batch_size`` is computed to stay
                below it. A free dimension counts as 1.
        """
        is_code = self.platform != PLATFORM
        row_bytes = max(sum(map(_row_bytes, specs)) for specs in (self.inputs, self.outputs))
        rows = (request_bytes_max - HEADER_BYTES) // max(1, row_bytes)
        most = max(1, min(BATCH_ROWS_MAX, rows)) if self.batch_max is None else self.batch_max
        # Triton's clients put one file or text into a batch of one, which is accepted (``InputTensor.model_shape``).
        is_one = is_code and bool(self.inputs) and all(spec.shape == (1,) for spec in self.inputs)
        has_streams = is_code and ("streams", "true") in self.notes
        return {
            "name": self.name,
            "platform": "" if is_code else "onnxruntime_onnx",
            "backend": self.platform if is_code else "onnxruntime",
            "version_policy": {"specific": {"versions": [self.version, *self.others]}},
            "max_batch_size": most if self.takes_batches else int(is_one),
            "input": [self._configure(spec) | self._format(spec) for spec in self.inputs],
            "output": [self._configure(spec) for spec in self.outputs],
            **({"model_transaction_policy": {"decoupled": True}} if has_streams else {}),
        }

    def _configure(self, spec: TensorSpec) -> dict[str, Any]:
        """Describe a tensor without its batch dimension.

        Triton describes scalars with one dimension of 1 and an empty reshape.
        """
        name = spec.datatype.name
        dims = list(spec.shape[1:] if self.takes_batches else spec.shape)
        return {
            "name": spec.name,
            "data_type": _CONFIG_TYPES.get(name, f"TYPE_{name}"),
            "dims": dims or [1],
            **({} if dims else {"reshape": {"shape": []}}),
        }

    def _format(self, spec: TensorSpec) -> dict[str, str]:
        """Guess the position of an image's channels, which clients need to know.

        ONNX does not state it. Three dimensions of which the first or last is a number of channels count as an
        image.
        """
        dims = spec.shape[1:] if self.takes_batches else spec.shape
        is_image = len(dims) == 3  # noqa: PLR2004 - channels, height and width
        if is_image and dims[0] in CHANNELS:
            return {"format": "FORMAT_NCHW"}
        return {"format": "FORMAT_NHWC" if is_image and dims[2] in CHANNELS else "FORMAT_NONE"}


def signature_of_metadata(text: str | bytes) -> Signature:
    """Parse the JSON of ``Signature.metadata``, without other versions.

    Raises:
        Malformed: the text is not model metadata.
    """
    try:
        content = orjson.loads(text)
        platform = content.get("platform")
        return Signature(
            name=str(content["name"]),
            version=str(content["versions"][0]),
            inputs=tuple(_spec(item) for item in content["inputs"]),
            outputs=tuple(_spec(item) for item in content["outputs"]),
            notes=tuple((str(k), str(v)) for k, v in content.get("parameters", {}).items()),
            platform=platform if platform in (PYTHON, LANGUAGE, TABLE_LIBRARY) else PLATFORM,
        )
    except (AttributeError, LookupError, TypeError, ValueError) as error:
        raise Malformed("model metadata does not decode", why=type(error).__name__) from None


def _describe(spec: TensorSpec) -> dict[str, Any]:
    return {"name": spec.name, "datatype": spec.datatype.name, "shape": list(spec.shape)}


def _row_bytes(spec: TensorSpec) -> int:
    """Smallest possible size of a row."""
    return max(1, spec.datatype.element_bytes) * prod(max(1, size) for size in spec.shape[1:])


def _spec(item: Any) -> TensorSpec:
    return TensorSpec(
        name=str(item["name"]),
        datatype=DATATYPES[item["datatype"]],
        shape=tuple(int(dimension) for dimension in item["shape"]),
    )
