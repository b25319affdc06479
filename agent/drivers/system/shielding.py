"""``asyncio.shield`` that leaves no exception unread.

If a task fails in the same turn of the loop in which its waiter is cancelled, Python 3.14 reports the exception as
never retrieved. The control process would take that for a defect, and stop.
"""

import asyncio
from collections.abc import Awaitable
from typing import TypeVar

T = TypeVar("T")


def shield(work: Awaitable[T]) -> asyncio.Future[T]:
    """Return a future of the work, whose cancellation does not cancel the work."""
    inner = asyncio.ensure_future(work)

    def read_failure(_: object) -> None:
        if inner.done() and not inner.cancelled():
            inner.exception()

    outer = asyncio.shield(inner)  # noqa: TID251 - the one place
    outer.add_done_callback(read_failure)
    return outer
