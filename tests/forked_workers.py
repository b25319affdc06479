"""A pytest plugin that runs tests in several processes, forked once everything is imported.

    python -m pytest -p tests.forked_workers --forks 3 tests/unit

PyTorch, the program and all test files are loaded once, which takes 20 s of CPU time; pytest-xdist loads them in each
process. A process takes one file after the other, in the order given. A test that ends its process has failed, and
another process goes on with the rest of the file.

``--spare-forks`` adds processes that begin a file only while CPU time goes unused, as when all other tests wait.
"""

import importlib
import itertools
import os
import selectors
import sys
import time
import traceback
from collections.abc import Iterator, Sequence

import msgpack
import psutil
import pytest

INDEX_BYTES = 4
IDLE_CORES_MIN, IDLE_S = 0.6, 5.0
"""A spare process begins a file after this much of a core has been idle for this long. Most files need less."""
File = Sequence[pytest.Item]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--forks", type=int, default=0, help="run the tests in so many processes")
    parser.addoption("--spare-forks", type=int, default=0, help="and in so many more while cores are idle")


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    if early_config.known_args_namespace.forks:
        os.environ["ATOLL_FORKS"] = "1"  # tests have more patience


def pytest_runtestloop(session: pytest.Session) -> bool | None:
    option = session.config.option
    if not option.forks or session.testsfailed or option.collectonly or option.usepdb:
        return None  # pytest's own loop
    if "torch" in sys.modules:  # each process would import it for its first optimizer
        importlib.import_module("torch._dynamo")
    session.config._tmp_path_factory.getbasetemp()  # one for all
    files = [[*items] for _, items in itertools.groupby(session.items, lambda item: item.path)]
    _run_files(session, files, option.forks, option.spare_forks)
    if session.shouldfail:
        raise session.Failed(session.shouldfail)
    return True


def _run_files(session: pytest.Session, files: Sequence[File], count: int, spare: int) -> None:
    queue = _queue(len(files))
    with selectors.DefaultSelector() as running:
        try:
            for _ in range(count):
                running.register(TestProcess(session, files, queue), selectors.EVENT_READ)
            idle = IdleTime()
            while running.get_map():
                if (
                    spare
                    and idle.has_room()
                    and len(running.get_map()) < count + spare
                    and (file := _next(files, queue))
                ):
                    running.register(TestProcess(session, files, None, file), selectors.EVENT_READ)
                for key, _ in running.select(IDLE_S):
                    if not key.fileobj.read():
                        running.unregister(key.fileobj)
                        if (left := key.fileobj.end()) is not None:
                            another = TestProcess(session, files, key.fileobj.queue, left)
                            running.register(another, selectors.EVENT_READ)
                if session.shouldfail:
                    os.read(queue, 1 << 16)  # no process begins another file
        finally:
            for key in running.get_map().values():  # after an interrupt, which they got as well
                os.close(key.fd)
                os.waitpid(key.fileobj.pid, 0)
    is_over = not os.read(queue, INDEX_BYTES)
    os.close(queue)
    assert is_over or session.shouldfail, "all processes ended before the last file"


class IdleTime:
    """Measures how much of the usable cores is idle."""

    def __init__(self) -> None:
        self._since, self._idle_s = time.monotonic(), self._read()

    def has_room(self) -> bool:
        """True at most once in ``IDLE_S``, so that each new file shows its load before the next one begins."""
        if (passed_s := time.monotonic() - self._since) < IDLE_S:
            return False
        before_s, self._since, self._idle_s = self._idle_s, time.monotonic(), self._read()
        return self._idle_s - before_s >= IDLE_CORES_MIN * passed_s

    def _read(self) -> float:
        usable = os.sched_getaffinity(0)
        return sum(times.idle for core, times in enumerate(psutil.cpu_times(percpu=True)) if core in usable)


def _next(files: Sequence[File], queue: int) -> File:
    """Take a file from the queue; empty if there is none."""
    return files[int.from_bytes(index)] if (index := os.read(queue, INDEX_BYTES)) else ()


def _queue(count: int) -> int:
    """Return a pipe from which each process reads the index of its next file."""
    queue, entry = os.pipe()
    os.set_blocking(entry, False)
    indexes = b"".join(index.to_bytes(INDEX_BYTES) for index in range(count))
    assert os.write(entry, indexes) == len(indexes), "too many files for a pipe"
    os.close(entry)
    return queue


class TestProcess:
    """A process that runs tests, as the first process sees it."""

    __test__ = False

    def __init__(self, session: pytest.Session, files: Sequence[File], queue: int | None, left: File = ()) -> None:
        """``queue``: gives the indexes of ``files``; None for a spare process. ``left``: tests to begin with."""
        self._session, self._files, self.queue = session, files, queue
        self._items, self._done = left, 0
        """Tests of the file that it has begun, and how many of them have ended."""
        self._problem = ""
        self._messages = msgpack.Unpacker(use_list=False, unicode_errors="surrogatepass")
        self._reader, writer = os.pipe()
        sys.stdout.flush()
        self.pid = os.fork()
        if not self.pid:
            reporter = Reporter(session.config, writer)
            _run(session, _taken(files, queue, left, reporter), reporter)
        os.close(writer)

    def fileno(self) -> int:
        return self._reader

    def read(self) -> bool:
        """Pass new reports to pytest, as if the tests had run here; False when there will be no more."""
        config, data = self._session.config, os.read(self._reader, 1 << 16)
        self._messages.feed(data)
        for message in self._messages:
            if isinstance(message, str):
                self._problem = message
                continue
            if isinstance(message, int):
                self._items, self._done = self._files[message], 0
                continue
            report = config.hook.pytest_report_from_serializable(config=config, data=message)
            self._log(report)
            self._done += report.when == "teardown"
        return bool(data)

    def end(self) -> File | None:
        """Report what has ended the process; return the rest of the file if that was a test."""
        os.close(self._reader)
        code = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        why = f"a test process ended with status {code}\n{self._problem}"
        if self._session.shouldfail:
            return None
        if self._done == len(self._items):
            if code:
                self._session.shouldfail = why
            return None
        item = self._items[self._done]
        self._log(pytest.TestReport(item.nodeid, item.location, {}, "failed", why, "call"))
        return self._items[self._done + 1 :]

    def _log(self, report: pytest.TestReport) -> None:
        self._session.config.hook.pytest_runtest_logreport(report=report)
        if report.failed:  # the full report may be half an hour away
            errors = [line[:200] for line in report.longreprtext.splitlines() if line.startswith("E ")]
            terminal = self._session.config.pluginmanager.getplugin("terminalreporter")
            terminal.write("\n".join(["", report.nodeid, *errors[:5], ""]), flush=True, red=True)


class Reporter:
    """Sends the index of each file that begins, reports, and the traceback of an error outside of tests."""

    def __init__(self, config: pytest.Config, writer: int) -> None:
        self._config, self._writer = config, writer

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self.send(self._config.hook.pytest_report_to_serializable(config=self._config, report=report))

    def send(self, message: object) -> None:
        data = memoryview(msgpack.packb(message, unicode_errors="surrogatepass"))
        while data:
            data = data[os.write(self._writer, data) :]


def _taken(files: Sequence[File], queue: int | None, left: File, reporter: Reporter) -> Iterator[File]:
    yield left
    while queue is not None and (index := os.read(queue, INDEX_BYTES)):
        reporter.send(int.from_bytes(index))
        yield files[int.from_bytes(index)]


def _run(session: pytest.Session, files: Iterator[File], reporter: Reporter) -> None:
    """Run the tests in this process, and end it."""
    config, code = session.config, 1
    try:
        capture = config.pluginmanager.getplugin("capturemanager")
        capture.stop_global_capturing()  # its files belong to the first process
        capture.start_global_capturing()
        capture.suspend_global_capture()
        silence = os.fdopen(os.open(os.devnull, os.O_WRONLY), "w")
        config.get_terminal_writer()._file = silence  # the first process prints
        config.pluginmanager.register(reporter)
        try:
            for items in files:
                for item, following in itertools.pairwise([*items, None]):
                    if not session.shouldfail:
                        config.hook.pytest_runtest_protocol(item=item, nextitem=following)
        finally:
            session._setupstate.teardown_exact(None)  # fixtures, if the last test did not get there
        config._ensure_unconfigure()  # raises what objects did that nobody has closed
        code = 0
    except BaseException:  # noqa: BLE001 - the first process reports it
        reporter.send(traceback.format_exc())
    finally:
        os._exit(code)
