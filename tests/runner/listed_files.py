"""A pytest plugin that loads only the listed test files, runs them in that order, and writes the result of each."""

import os
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests import cpu_time
from tests.runner.promises import select_up_to_promised
from tests.runner.results import FileResult, Results, digest_file


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--files", type=Path, help="a list with one test file a line, named by its path below tests")
    parser.addoption("--results", type=Path, help="where the result of each file is appended")
    parser.addoption("--commit", help="what the results are valid for")
    parser.addoption("--promised", action="store_true", help="end each file after its last test of a promise")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(ListedFiles(config), "atoll-listed-files")


def file_of(test_id: str) -> str:
    return test_id.partition("::")[0].removeprefix("tests/")


class ListedFiles:
    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._pid = os.getpid()
        self._results = Results(config.option.results)
        self._positions = {name: position for position, name in enumerate(config.option.files.read_text().split())}
        self._tests_left: Counter[str] = Counter()
        self._wall_s: Counter[str] = Counter()
        self._digests: dict[str, str] = {}
        self._failed: set[str] = set()
        self._shortened: set[str] = set()

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        if collection_path.is_dir():
            return None
        return os.path.relpath(collection_path, self._config.rootpath / "tests") not in self._positions

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        name = file_of(report.nodeid)
        if name not in self._positions:
            return
        self._digests[name] = digest_file(self._config.rootpath / "tests" / name)
        if not report.passed:
            self._failed.add(name)

    @pytest.hookimpl(wrapper=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> Iterator[None]:
        items.sort(key=lambda item: self._positions[file_of(item.nodeid)])
        yield  # the tests with the mark ``prove`` are taken out
        if self._config.option.promised:
            chosen = select_up_to_promised(items)
            left_out = [*set(items).difference(chosen)]
            self._shortened = {file_of(item.nodeid) for item in left_out}
            self._config.hook.pytest_deselected(items=left_out)
            items[:] = chosen

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        """End the files that have nothing to run: all their tests are marked ``prove``, or they could not be loaded."""
        self._tests_left.update(file_of(item.nodeid) for item in session.items)
        for name in sorted(self._digests.keys() - self._tests_left.keys()):
            self._write_result(name)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if os.getpid() != self._pid:  # a forked process sends its reports to the first one
            return
        name = file_of(report.nodeid)
        self._wall_s[name] += report.duration
        if report.failed or (report.skipped and not hasattr(report, "wasxfail")):
            self._failed.add(name)
            self._write_result(name)  # at once, because the run may be cut off before the file ends
        if report.when == "teardown":
            self._tests_left[name] -= 1
            if not self._tests_left[name]:
                self._write_result(name)

    def _write_result(self, name: str) -> None:
        result = FileResult(
            name,
            has_passed=name not in self._failed,
            commit=self._config.option.commit,
            wall_s=self._wall_s[name],
            cpu_s=cpu_time.read_file_seconds(f"tests/{name}"),
            digest=self._digests[name],
            is_whole=name not in self._shortened,
        )
        self._results.add(result)
