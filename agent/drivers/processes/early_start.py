"""Starts the gateway and the first worker while the control process still imports its own code.

Each of them imports for a few tenths of a second, and then waits for its settings. ``ChildProcess`` takes such a
process over in place of its first start.
"""

import asyncio
import socket
import subprocess
import threading
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from typing import Any

from agent.drivers.processes.blocking_channel import pair
from agent.drivers.system.python_command import module_command


def describe_child(module: str, channel: socket.socket, environment: Mapping[str, str]) -> dict[str, Any]:
    """Return the arguments of ``Popen`` for a process of the site; ``channel`` is that process's end."""
    return {
        "args": module_command(module, "--channel-fd", str(channel.fileno())),
        "pass_fds": (channel.fileno(),),
        "cwd": "/",
        "env": environment,
        "stdin": subprocess.DEVNULL,
        "process_group": 0,
    }


class EarlyProcess:
    """A process that was started without an event loop. It has the methods of asyncio's ``Process``."""

    def __init__(self, module: str, environment: Mapping[str, str]) -> None:
        self.environment = environment
        self.channel, theirs = pair()
        with theirs:
            try:
                self._process = subprocess.Popen(**describe_child(module, theirs, environment))
            except OSError:
                self.channel.close()
                raise
        self.pid = self._process.pid
        self._ended: Future[int] = Future()
        self._ended.set_running_or_notify_cancel()  # so that a cancelled ``wait`` does not cancel it

    def watch(self) -> None:
        """Notice its end from now on, in a thread as asyncio does."""
        threading.Thread(target=lambda: self._ended.set_result(self._process.wait()), daemon=True).start()

    @property
    def returncode(self) -> int | None:
        """None while it runs."""
        return self._process.returncode

    async def wait(self) -> int:
        """Return its exit status when it has ended."""
        return await asyncio.wrap_future(self._ended)

    def send_signal(self, number: int) -> None:
        """Do nothing if it has ended."""
        self._process.send_signal(number)

    def kill(self) -> None:
        """As ``send_signal``."""
        self._process.kill()

    def discard(self) -> None:
        """End a process that nobody has taken over."""
        self._process.kill()
        self._process.wait()
        self.channel.close()


_waiting: dict[str, EarlyProcess] = {}
"""By module."""


@contextmanager
def started_early(modules: Iterable[str], environment: Mapping[str, str]) -> Iterator[None]:
    """Start a process for each module; those that the block does not take over are ended after it."""
    try:
        for module in modules:
            with suppress(OSError):  # the regular start reports it
                _waiting[module] = EarlyProcess(module, environment)
        yield
    finally:
        while _waiting:
            _waiting.popitem()[1].discard()


def take_over(module: str, environment: Mapping[str, str]) -> EarlyProcess | None:
    """Return the waiting process of a module, unless it needs another environment, as with several GPUs."""
    if (process := _waiting.pop(module, None)) is None:
        return None
    if process.environment != environment:
        process.discard()
        return None
    process.watch()
    return process
