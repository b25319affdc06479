"""A model that is an annotated Python function.

This module converts the tensors of requests into the function's arguments, and its results into tensors.
"""

import sys
import time
import traceback
from abc import ABC, abstractmethod
from collections.abc import Generator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np

from agent.foundation.errors import UsageError
from agent.logic.serving.model_signature import Signature
from agent.logic.serving.python_function_signature import CodeSignature
from agent.logic.serving.request import InferRequest, InputTensor, WantedOutput
from agent.workers.runtime.code_values import in_json, read_value, write_tensor, write_value
from agent.workers.runtime.exceptions import RunFailed
from agent.workers.runtime.json_values import NotAsDeclared
from agent.workers.runtime.tensors import Array, array_of, only_element
from agent.workers.runtime.triton_classification import best_classes

WHY_CHARS_MAX = 600
"""Longest text of an exception that refuses a model."""


class CodeFailed(RunFailed):
    """The code has raised an exception."""

    def __init__(self, what: str, error: BaseException) -> None:
        """``what``: for clients, without the text of the exception, which may contain data."""
        super().__init__(what)
        self.detail = str(error)[:WHY_CHARS_MAX]


class FunctionModel(ABC):
    """The function of a Python model or of a pipeline."""

    def __init__(self, declared: CodeSignature) -> None:
        self._declared, self._name = declared, declared.signature.name
        self.service_us = 0
        """Duration of the golden question."""

    @abstractmethod
    def answers(self, arguments: Mapping[str, Any]) -> Generator[Any]:
        """Call the function; yield what it returns, or each answer of a generator."""

    def _log(self, error: BaseException) -> str:
        """Print an exception of the function; return where it happened, if clients may know."""
        traceback.print_exception(error)
        return ""

    @property
    def signature(self) -> Signature:
        """Its inputs and outputs."""
        return self._declared.signature

    @property
    def is_stream(self) -> bool:
        """Whether a request gets several answers."""
        return self._declared.kinds.is_stream

    def run_plain(self, feeds: dict[str, Array]) -> list[Array]:
        """Return all outputs for the golden question, as they stand in JSON."""
        arguments = {
            name: array if self._declared.kinds.inputs[name] == "tensor" else self._value(name, array.item())
            for name, array in feeds.items()
        }
        begun = time.perf_counter()
        try:
            found = next(self.answers(arguments))
        except CodeFailed as error:  # the question has no data of clients
            raise RunFailed(str(error), why=error.detail) from None
        except UsageError as error:
            raise RunFailed(f"the code of model {self._name!r} refuses it", why=str(error)) from None
        self.service_us = max(1, round((time.perf_counter() - begun) * 1e6))
        return self.outputs(found, [WantedOutput(spec, False) for spec in self.signature.outputs])

    def arguments(self, request: InferRequest, body: memoryview) -> dict[str, Any]:
        """Return what the function is called with; arrays are copies, which the code may keep.

        Raises:
            UsageError: an input is not what its annotation says.
        """
        return {tensor.spec.name: self._argument(tensor, body) for tensor in request.inputs}

    def _argument(self, tensor: InputTensor, body: memoryview) -> Any:
        name = tensor.spec.name
        if self._declared.kinds.inputs[name] == "tensor":
            array = array_of(tensor, body)
            return array.copy() if tensor.data is None else array
        return self._value(name, only_element(tensor, body))

    def _value(self, name: str, element: memoryview | str) -> Any:
        return read_value(self._declared.kinds.inputs[name], element, name, self._declared.json_types.get(name))

    def outputs(self, found: Any, wanted: Sequence[WantedOutput]) -> list[Array]:
        """Return the tensors for what the function has returned.

        Raises:
            RunFailed: it is not what the annotation says.
            UsageError: a client wants the classes of what has no scores.
        """
        try:
            return [self._output(found, output) for output in wanted]
        except (UsageError, MemoryError):
            raise
        except Exception as error:  # noqa: BLE001 - a returned object may do anything when it is read
            what = f"the code of model {self._name!r} returned something other than it declares"
            if isinstance(error, NotAsDeclared):
                with suppress(OSError, ValueError):
                    sys.stderr.write(f"{what}: {error}\n")
                raise RunFailed(what, why=str(error)) from None
            self._log(error)
            raise RunFailed(what, why=type(error).__name__) from None

    def _output(self, found: Any, wanted: WantedOutput) -> Array:
        spec = wanted.spec
        if self._declared.is_typed_dict:
            if not isinstance(found, Mapping):
                raise NotAsDeclared(f"it lacks {spec.name!r}: expected a dict, given {type(found).__name__}")
            if spec.name not in found:
                raise NotAsDeclared(f"it lacks {spec.name!r}")
            found = found[spec.name]
        kind = self._declared.kinds.outputs[spec.name]
        if wanted.classes:
            return _classes(found, wanted)
        if kind == "tensor":
            return write_tensor(found, spec)
        element = write_value(kind, found)
        array = np.empty(1, object)
        array[0] = element if wanted.is_binary else in_json(kind, element)
        return array


def _classes(found: Any, wanted: WantedOutput) -> Array:
    """Return the best classes of scores, or of scores by label, as a batch of one unless there are more rows."""
    labels = dict(enumerate(map(str, found))) if isinstance(found, Mapping) else {}
    try:
        scores = np.asarray([*found.values()] if isinstance(found, Mapping) else found)
    except (TypeError, ValueError, RuntimeError):
        scores = np.empty(0, object)
    if scores.dtype.kind not in "iuf":
        raise UsageError(
            f"output {wanted.spec.name!r} has no classes",
            why="the model's code returns neither scores nor scores by label",
        )
    rows = scores if scores.ndim > 1 else scores.reshape(1, -1)
    return best_classes(rows, wanted.classes, labels, is_batch=True)
