"""A coroutine that blocking code runs inside somebody else's program."""

import asyncio
import signal
import threading

import pytest

from agent.cli.shared.reporting import CommandReporter, current_reporter, reporting_to
from agent.drivers.system.blocking_call import run_blocking


def test_it_runs_beside_a_loop_with_the_context_of_its_caller():
    reporter = CommandReporter()

    async def work():
        await asyncio.sleep(0)
        return current_reporter()

    async def notebook():
        with reporting_to(reporter):
            return run_blocking(work())

    assert asyncio.run(notebook()) is reporter


def test_its_error_reaches_the_caller():
    async def work():
        raise LookupError

    with pytest.raises(LookupError):
        run_blocking(work())


def test_ctrl_c_is_raised_after_the_coroutine_has_cleaned_up():
    cleaned = []

    async def work():
        try:
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.01)
            cleaned.append(True)

    with pytest.raises(KeyboardInterrupt):
        run_blocking(work())
    assert cleaned
