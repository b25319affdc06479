"""How outlets and parts of answers say what they derive from, and the recipient for whom an answer is encoded."""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, TypeAlias, TypeVar, cast

import orjson

from agent.logic.training.origin_policy import ANYONE, Detail, Recipient
from agent.wire.origin import Origin
from agent.wire.questions import Answer, Question

RECIPIENT: ContextVar[Recipient] = ContextVar("recipient", default=ANYONE)
"""Who gets the answer that is being made. The server that took the request sets it, never a feature."""


T = TypeVar("T")
Other = TypeVar("Other")
Origins: TypeAlias = Callable[[], Sequence[Origin]]
NO_DATA: Final[Origins] = tuple


class DataOutput(partial[T]):
    """A question, a viewer's route, a check, a status or a function for metrics, with what it derives from."""

    origins: Origins
    detail: Detail
    is_itemized = False

    def is_told(self) -> bool:
        """Whether the present recipient gets its result, apart from marked parts."""
        return self.is_itemized or RECIPIENT.get().may_get(self.origins(), self.detail)


class Answerer(DataOutput[Awaitable[Mapping[str, Any]]]):
    """The function that answers a question at this site; ``answer_with`` makes it."""

    question: Question[Any, Any]


def answer_with(
    question: Question[Any, Answer],
    function: Callable[[Mapping[str, Any], str], Awaitable[Answer]],
    origins: Origins | None = None,
) -> Answerer:
    """Bind a question to its function, which gets the unchecked arguments and, for the log, who asks.

    ``origins``: of the answer, if the question derives from ``figures`` or ``load``.
    """
    needs_origins = question.derives_from in ("figures", "load")
    if needs_origins != (origins is not None):
        raise TypeError(f"{question.name} derives from {question.derives_from}; give origins for figures and load only")
    answerer = Answerer(function)
    answerer.question = question
    answerer.origins = origins or NO_DATA
    answerer.detail = "load" if question.derives_from == "load" else "figures"
    answerer.is_itemized = question.derives_from == "itemized"
    return answerer


def figures_of(origins: Origins, function: Callable[..., T], detail: Detail = "figures") -> DataOutput[T]:
    """Declare that all of the result derives from all of ``origins``."""
    outlet = DataOutput(function)
    outlet.origins = origins
    outlet.detail = detail
    return outlet


def itemized(function: Callable[..., T], origins: Origins = NO_DATA) -> DataOutput[T]:
    """Declare that each part that derives from data is marked, or has come through another outlet.

    The marks are ``DerivedValue`` in an answer, ``origins`` in a finding, and the label ``dataset`` in a metric. Checks
    and metrics also give all ``origins`` that their marks may name.
    """
    outlet = figures_of(origins, function)
    outlet.is_itemized = True
    return outlet


def no_data(function: Callable[..., T]) -> DataOutput[T]:
    """Declare that the result depends on no row, frame, reading or request."""
    return figures_of(NO_DATA, function)


def open_to_members(function: Callable[..., T]) -> DataOutput[T]:
    """Declare that data affect the result, but that members need it to run or audit the mesh, as with a machine's load.

    The limits in docs/compliance/residency.md list these results.
    """
    return figures_of(NO_DATA, function)


def declared(function: Callable[..., T]) -> DataOutput[T]:
    """Return ``function`` if it says what it derives from, and raise ``TypeError`` otherwise."""
    if not isinstance(function, DataOutput):
        raise TypeError(
            f"{function!r} does not say what it derives from; use figures_of, itemized, open_to_members or no_data"
        )
    return function


class DerivedValue:
    """A part of a JSON answer. Recipients who may not get ``value`` get ``otherwise``; both may have such parts too.

    It is no dataclass, so that any encoder but ``encode`` fails on it.
    """

    def __init__(
        self, value: object, origins: Iterable[Origin], otherwise: object = None, detail: Detail = "figures"
    ) -> None:
        self._value = value
        self._origins = tuple(origins)
        self._otherwise = otherwise
        self._detail = detail

    def told(self) -> object:
        """Return what the present recipient gets."""
        return self._value if RECIPIENT.get().may_get(self._origins, self._detail) else self._otherwise


def derived(value: T, origins: Iterable[Origin], otherwise: Other, detail: Detail = "figures") -> T | Other:
    """Return a ``DerivedValue`` for a declared key, typed as its recipient reads it. Only encode the result."""
    return cast("T | Other", DerivedValue(value, origins, otherwise, detail))


def encode(value: object) -> bytes:
    """Return ``value`` as JSON for the present recipient."""
    return orjson.dumps(value, default=DerivedValue.told)


@contextmanager
def answering(recipient: Recipient) -> Iterator[None]:
    """Make the answers within the block for ``recipient``."""
    before = RECIPIENT.set(recipient)
    try:
        yield
    finally:
        RECIPIENT.reset(before)
