"""Runs a coroutine for code that blocks, in a program that may not be ours.

``asyncio.run`` fails beside a running loop, such as a notebook's. It also replaces the thread's event loop and the
handler of SIGINT.
"""

import asyncio
import threading
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, TypeVar

T = TypeVar("T")

LOOK_S = 0.2
"""Windows notices Ctrl-C only between two waits."""


def run_blocking(work: Coroutine[Any, Any, T]) -> T:
    """Run it in a loop and thread of its own. Ctrl-C cancels it, and is raised once it has cleaned up."""
    loop = asyncio.new_event_loop()
    task = loop.create_task(work)  # here, so that it gets the caller's context variables
    has_ended = threading.Event()

    def run() -> None:
        try:
            with asyncio.Runner(loop_factory=lambda: loop) as runner:
                runner.run(asyncio.wait([task]))
        finally:
            has_ended.set()

    thread = threading.Thread(target=run, name="atoll-loop")
    try:
        thread.start()
        while not has_ended.wait(LOOK_S):
            pass
    finally:
        with suppress(RuntimeError):  # the loop is closed if the work has ended
            loop.call_soon_threadsafe(task.cancel)
        if thread.ident is not None:
            has_ended.wait()
    return task.result()
