"""Lets a job's evaluation run on the exported file, and compares the file's outputs with PyTorch's.

``evaluate`` gets the PyTorch model as always, so that it may use its attributes. Each call of the model also runs the
file, and returns the file's values in whatever structure the model uses.
"""

import inspect
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import wraps
from typing import Any

import torch
from torch import Tensor, nn

from agent.logic.training.code_report_filter import NOT_RUN
from agent.logic.training.trainer_messages import AttemptFailed
from agent.workers.sandbox.out_of_memory import is_out_of_memory
from agent.workers.training.export import ERROR_MAX, Inputs, OnnxModel, as_float32, call
from agent.workers.training.model_outputs import named_tensors

HALF_ERROR_MAX = 3e-2
"""As ``ERROR_MAX`` if PyTorch computes in half precision: bfloat16 has 8 bits, and the file computes in float32."""


class ExportCheck:
    """The exported file beside the model that a site evaluates."""

    def __init__(self, content: bytes, model: nn.Module) -> None:
        """``content``: the ONNX file.

        Raises:
            AttemptFailed: ONNX Runtime cannot load it.
        """
        try:
            self._file, self._model = OnnxModel(content, torch.get_num_threads()), model
        except Exception as error:  # noqa: BLE001 - ONNX Runtime's exceptions share no base
            if is_out_of_memory(error):
                raise MemoryError(NOT_RUN) from None
            raise AttemptFailed(NOT_RUN, why=str(error), summary=NOT_RUN) from None
        self.is_equal = True
        """All outputs so far were PyTorch's, apart from rounding."""
        self.has_answered = False
        """The evaluation has got outputs of the file."""

    @contextmanager
    def answering(self) -> Iterator[None]:
        """Let the file answer the calls of the model that it has inputs for."""
        model, forward = self._model, self._model.forward
        signature = inspect.signature(forward)

        @wraps(forward)
        def answer(*args: Any, **kwargs: Any) -> Any:
            given = signature.bind(*args, **kwargs).arguments
            inputs = self._inputs({name: tensor for name, tensor in given.items() if tensor is not None})
            if inputs is None:
                return forward(*args, **kwargs)
            found = self._file.run(inputs)  # first, because the model may change its inputs
            output = forward(*args, **kwargs)
            self._substitute(output, found)
            return output

        model.forward = answer
        try:
            yield
        finally:
            model.forward = forward

    def compare(self, inputs: Inputs) -> None:
        """Compare the outputs for one batch; for an evaluation that does not call the model itself."""
        inputs = {name: as_float32(tensor) for name, tensor in inputs.items()}
        found = self._file.run(inputs)
        with torch.no_grad():
            own = named_tensors(call(self._model.eval().float().cpu(), inputs))
        for (_, wanted), given in zip(own, found.values(), strict=True):
            self._compare(wanted, given)

    def _inputs(self, given: Mapping[str, object]) -> Inputs | None:
        """The file's inputs among the arguments of a call; None if it lacks one, or has them in another shape."""
        names = self._file.input_names
        if len(names) == 1 == len(given):  # recipes give theirs another name
            given = dict(zip(names, given.values(), strict=True))
        inputs = {name: tensor for name, tensor in given.items() if isinstance(tensor, Tensor)}
        return inputs if self._file.takes(inputs) else None

    def _substitute(self, output: object, found: Mapping[str, Tensor]) -> None:
        own = named_tensors(output)
        if [tensor.shape for _, tensor in own] == [tensor.shape for tensor in found.values()]:
            self.has_answered = True
            for (_, wanted), given in zip(own, found.values(), strict=True):
                self._compare(wanted, given)
                wanted.data = given.to(wanted.device, wanted.dtype)
            return
        # Further arguments have changed the outputs: with labels, a model of transformers adds its loss.
        for name, wanted in own:
            if name in found and found[name].shape == wanted.shape:
                self._compare(wanted, found[name])

    def _compare(self, wanted: Tensor, given: Tensor) -> None:
        limit = HALF_ERROR_MAX if wanted.dtype in (torch.float16, torch.bfloat16) else ERROR_MAX
        self.is_equal &= self._file.error([given], [wanted]) <= limit
