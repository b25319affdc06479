"""What applications send to a served version and what they get, as a job's document holds it."""

from dataclasses import dataclass
from math import prod
from typing import Any, Final

import orjson

from agent.foundation.errors import Malformed
from agent.logic.bundles.column_kinds import column_name
from agent.logic.serving.model_signature import FREE

# What a field or an output means, beside the conversions of ``ModelNames.template``.
CLASS: Final = "class"
CLASS_INDEX: Final = "class index"
PROBABILITIES: Final = "probabilities"
LOGITS: Final = "logits"
NUMBER: Final = "number"
SHARE: Final = "share"
"""A single number that stays between 0 and 1."""
UNKNOWN: Final = "unknown"


@dataclass(frozen=True, slots=True)
class Tensor:
    """An input or output."""

    name: str
    datatype: str
    shape: list[int]
    """As the model declares it."""
    row_shape: list[int]
    """In a request with one row, or in its answer."""
    meaning: str = UNKNOWN

    @property
    def columns(self) -> list[str]:
        """The columns in which a data set collects an input."""
        width = prod(self.row_shape)
        name = column_name(self.name)
        return [f"{name}_{at}" for at in range(width)] if width > 1 else [name]


@dataclass(frozen=True, slots=True)
class Contract:
    """It has either ``inputs`` and ``outputs``, or ``arguments`` and a ``form``."""

    inputs: tuple[Tensor, ...] = ()
    outputs: tuple[Tensor, ...] = ()
    classes: tuple[str, ...] = ()
    """In the order of the scores; empty if that is not known."""
    arguments: tuple[str, ...] = ()
    """The columns that each request has."""
    optional: tuple[str, ...] = ()
    is_python: bool = False
    form: Any = None
    """An answer with the meaning of each value in its place; None if it is not known."""

    @property
    def columns(self) -> list[str]:
        """The columns that a job may read, in the order of a request."""
        return [*self.arguments, *(name for tensor in self.inputs for name in tensor.columns)]

    @property
    def takes_batches(self) -> bool:
        """Whether the tensors may have several rows."""
        return all(tensor.shape[:1] == [FREE] for tensor in self.inputs)

    def written(self) -> str:
        """Return the text for ``Job.contract``."""
        return orjson.dumps(self).decode()


def read_contract(text: str) -> Contract:
    """Read ``Job.contract``; an empty text demands nothing.

    Raises:
        Malformed: it is something else.
    """
    if not text:
        return Contract()
    try:
        found = orjson.loads(text)
        inputs, outputs = (tuple(Tensor(**tensor) for tensor in found[key]) for key in ("inputs", "outputs"))
        classes, arguments, optional = (tuple(found[key]) for key in ("classes", "arguments", "optional"))
        return Contract(inputs, outputs, classes, arguments, optional, found["is_python"], found["form"])
    except (LookupError, TypeError, ValueError):
        raise Malformed("the job's contract does not decode", why="a newer version may have written it") from None
