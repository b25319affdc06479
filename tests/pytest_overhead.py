"""Removes work that pytest and Python would repeat in each of ten thousand tests."""

import logging

from _pytest import runner
from _pytest.logging import catching_logs

STACK_SLOTS = 1 << 16
"""512 KiB. Python rounds the block up to 1 MiB, and the other half holds thousands of frames."""


def reduce_overhead() -> None:
    if hasattr(catching_logs, "attached_loggers"):  # older versions do not search
        catching_logs.__enter__ = _catch_at_the_root
    # Python keeps frames in blocks of 16 KiB, and maps and unmaps one for each call that crosses the end of a block:
    # 30,000 times in an export of a small BERT. A large frame gets a block with room for all calls of a test.
    runner.runtestprotocol.__code__ = runner.runtestprotocol.__code__.replace(co_stacksize=STACK_SLOTS)


def _catch_at_the_root(catching: catching_logs) -> logging.Handler:
    """Capture the log without searching for loggers that do not propagate, which pytest does six times for each test.

    The libraries have a great many loggers. Ours all propagate, and the others write to stderr, which is captured too.
    """
    logging.root.addHandler(catching.handler)
    catching.attached_loggers.append(logging.root)
    if catching.level is not None:
        catching.handler.setLevel(catching.level)
        catching.orig_level = logging.root.level
        logging.root.setLevel(min(catching.orig_level, catching.level))
    return catching.handler
