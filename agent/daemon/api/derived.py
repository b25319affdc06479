"""Parts of answers that derive from the site's data, and the recipient for whom an answer is encoded."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import orjson

from agent.training.origin_policy import ANYONE, Detail, Recipient
from agent.wire.origin import Origin

RECIPIENT: ContextVar[Recipient] = ContextVar("recipient", default=ANYONE)
"""Who gets the answer that is being made. The server that took the request sets it, never a feature."""


class Derived:
    """A part of a JSON answer. Recipients who may not get ``value`` get ``otherwise``; both may have such parts too.

    It is no dataclass, so that any encoder but ``encode`` fails on it.
    """

    def __init__(
        self, value: object, origins: Iterable[Origin], otherwise: object = None, detail: Detail = "figures"
    ) -> None:
        self._value, self._origins, self._otherwise, self._detail = value, tuple(origins), otherwise, detail

    def told(self) -> object:
        """Return what the present recipient gets."""
        return self._value if RECIPIENT.get().may_get(self._origins, self._detail) else self._otherwise


def encode(value: object) -> bytes:
    """Return ``value`` as JSON for the present recipient."""
    return orjson.dumps(value, default=Derived.told)


@contextmanager
def answering(recipient: Recipient) -> Iterator[None]:
    """Make the answers within the block for ``recipient``."""
    before = RECIPIENT.set(recipient)
    try:
        yield
    finally:
        RECIPIENT.reset(before)
