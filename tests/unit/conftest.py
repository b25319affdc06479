"""Settings of all unit tests."""

import asyncio
import inspect
import sys
from pathlib import Path

import pytest

from agent.drivers.system import cpu_starvation, keystore
from agent.workers.bundles.bundle_module import MODULE, forget_modules
from tests.process import forked_children
from tests.pytest_overhead import reduce_overhead
from tests.unit.virtual_time import VirtualClock, with_slow_threads

keystore._SCRYPT_N = 2  # guessing a passphrase is cheap here, so that the tests are quick
reduce_overhead()


def pytest_collection_finish(session: pytest.Session) -> None:
    """Prepare for the forks of a run of many files, and load PyTorch's exporter once for all test processes."""
    if not session.config.getoption("forks", None):
        return
    from tests import pyav_fork  # noqa: PLC0415 - loads FFmpeg

    pyav_fork.keep_converters()
    if "torch" in sys.modules:
        forked_children.export_a_model()


@pytest.fixture(autouse=True, scope="module")
def _forget_users_code():
    """A worker runs one bundle in its life. Here, the next test file would take this one's modules for its own."""
    yield
    if MODULE in sys.modules:
        forget_modules(Path(sys.modules[MODULE].__file__).parent)


@pytest.fixture
def virtual_clock():
    """Stop ``time.monotonic`` in all threads, until the test calls ``advance``."""
    with VirtualClock() as clock:
        yield clock


@pytest.fixture
async def virtual_loop(virtual_clock, monkeypatch):
    """Let the event loop advance the virtual clock whenever everything waits."""
    monkeypatch.setattr(cpu_starvation, "cpu_wait_s", lambda _: 0.0)  # such waits take no virtual time
    loop = asyncio.get_running_loop()
    with virtual_clock.driving(loop), with_slow_threads(loop):
        yield


@pytest.fixture(autouse=True)
def _virtual_time_in_async_tests(request):
    if inspect.iscoroutinefunction(request.function):
        request.getfixturevalue("virtual_loop")
