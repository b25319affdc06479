"""The sandbox of processes that prepare a user's model on her own machine, which may be a Mac or run Windows.

Those systems lack Linux's means, so there the process has the user's rights, like her own scripts that load the same
files. Sites run only on Linux, where this is the usual sandbox.
"""

from collections.abc import Sequence
from pathlib import Path

from agent.drivers.system.platforms import IS_LINUX


def confine_on_linux(*, read: Sequence[Path], write: Sequence[Path], memory_bytes: int | None = None) -> None:
    """Call ``agent.workers.sandbox.sandbox.confine`` on Linux; elsewhere, do nothing."""
    if IS_LINUX:
        from agent.workers.sandbox.sandbox import confine  # noqa: PLC0415 - other systems cannot import it

        confine(read=read, write=write, memory_bytes=memory_bytes)
