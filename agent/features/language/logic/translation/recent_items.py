"""Remembers the items of recent responses.

Clients such as Vercel's AI SDK name these items by ``item_reference`` in their next turn.

The items are only in the memory of the site that was asked, and each caller finds only its own items.
"""

from collections import OrderedDict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

import orjson

from agent.features.language.logic.translation.responses_request import WHOLE_CONVERSATION, is_reference
from agent.foundation.errors import UsageError
from agent.logic.serving.json_size_limits import check_json_size

ITEMS_BYTES_MAX: Final = 64 << 20
"""The limit for all callers together: some 30,000 answers of a page each."""
ITEM_OVERHEAD_BYTES: Final = 400
"""What an item takes besides its JSON."""
UNUSED_S_MAX: Final = 86_400.0
"""Long enough for a conversation to continue the next morning."""
_ITEM_DONE: Final = b"response.output_item.done"


@dataclass(slots=True)
class _Items:
    """The items of one caller."""

    by_id: OrderedDict[str, tuple[float, bytes]] = field(default_factory=OrderedDict)
    """The time of its last use, and its JSON; the least recently used is first."""
    bytes: int = 0


class RecentItems:
    """The items of all callers. When the memory is full, the caller that holds the most loses its oldest."""

    def __init__(self, bytes_max: int = ITEMS_BYTES_MAX) -> None:
        self._bytes_max, self._bytes = bytes_max, 0
        self._callers: dict[bytes, _Items] = {}

    def __bool__(self) -> bool:
        """Whether any item is held."""
        return bool(self._callers)

    def remember(self, caller: bytes, item: Any, now: float) -> None:
        """Keep an item of a response's ``output``, without its log probabilities."""
        if not isinstance(item, dict) or not isinstance(name := item.get("id"), str):
            return
        for part in parts if isinstance(parts := item.get("content"), list) else ():
            if isinstance(part, dict) and part.get("logprobs"):
                part["logprobs"] = []
        self._forget(caller, name)
        text = bytes(memoryview(orjson.dumps(item)))  # orjson's own buffer is larger than its text
        own = self._callers.setdefault(caller, _Items())
        own.by_id[name] = now, text
        own.bytes += len(text) + ITEM_OVERHEAD_BYTES
        self._bytes += len(text) + ITEM_OVERHEAD_BYTES
        while self._bytes > self._bytes_max:
            largest, held = max(self._callers.items(), key=lambda pair: pair[1].bytes)
            self._forget(largest, next(iter(held.by_id)))

    def resolved(self, caller: bytes, given: list[Any], now: float, bytes_max: int) -> list[Any]:
        """Return the ``input`` of a request with items in the place of references.

        Raises:
            UsageError: the caller has no such item, or together they have more than ``bytes_max``.
        """
        own = self._callers.get(caller, _Items()).by_id
        texts: dict[int, bytes] = {}
        for at, item in enumerate(given):
            if not is_reference(item):
                continue
            if not isinstance(name := item.get("id"), str) or name not in own:
                raise UsageError(
                    f"input[{at}] is an item_reference to {name!r:.80}, which is not known",
                    why="a site remembers only its own recent responses to the same token, until it restarts",
                    mend=WHOLE_CONVERSATION,
                )
            texts[at] = own.pop(name)[1]
            own[name] = now, texts[at]
        if sum(map(len, texts.values())) > bytes_max:
            raise UsageError(
                f"the items that input refers to have more than {bytes_max} bytes", mend="leave out former messages"
            )
        check_json_size(*texts.values())
        return [orjson.loads(texts[at]) if at in texts else entry for at, entry in enumerate(given)]

    def expire(self, now: float) -> None:
        """Forget what has not been used for ``UNUSED_S_MAX``."""
        for caller, own in [*self._callers.items()]:
            while own.by_id and own.by_id[name := next(iter(own.by_id))][0] + UNUSED_S_MAX <= now:
                self._forget(caller, name)

    def _forget(self, caller: bytes, name: str) -> None:
        own = self._callers.get(caller)
        if own is not None and name in own.by_id:
            size = len(own.by_id.pop(name)[1]) + ITEM_OVERHEAD_BYTES
            own.bytes -= size
            self._bytes -= size
            if not own.by_id:
                del self._callers[caller]


def items_of_body(body: bytes) -> Iterator[Any]:
    """Yield the items of a whole response, which an upstream may have written."""
    with suppress(orjson.JSONDecodeError, LookupError, TypeError):
        yield from orjson.loads(body)["output"]


def items_of_events(events: bytes) -> Iterator[Any]:
    """Yield the items that these events of a stream complete."""
    for line in events.split(b"\n") if _ITEM_DONE in events else ():
        with suppress(orjson.JSONDecodeError, LookupError, TypeError):
            if (event := orjson.loads(line.removeprefix(b"data:")))["type"] == _ITEM_DONE.decode():
                yield event["item"]
