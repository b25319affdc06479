"""The result of each test file of a run, written as the file ends, so that an interrupted run can resume."""

import contextlib
import hashlib
import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from pathlib import Path


@dataclass(frozen=True)
class FileResult:
    name: str
    has_passed: bool
    commit: str
    wall_s: float
    cpu_s: float | None
    """None if it was not measured, which needs root."""
    digest: str = ""
    """Of the test file as it was loaded."""
    is_whole: bool = True
    """False if the tests after those of our promises were left out."""


def digest_file(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


@dataclass(frozen=True)
class Results:
    """A file with a line of JSON for each result. Several processes append to it."""

    path: Path

    def clear(self) -> None:
        self.path.unlink(missing_ok=True)

    def add(self, result: FileResult) -> None:
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with self.path.open("a") as file:
            # The line break comes first, so that a line that a full disk has cut does not spoil the next one.
            file.write("\n" + json.dumps(asdict(result)))

    def read(self) -> dict[str, FileResult]:
        """Return the latest result of each file."""
        if not self.path.exists():
            return {}
        latest = {}
        for line in self.path.read_text().splitlines():
            with contextlib.suppress(json.JSONDecodeError):  # a file without a result counts as not run
                result = FileResult(**json.loads(line))
                latest[result.name] = result
        return latest

    def keep_only(self, results: Iterable[FileResult]) -> None:
        self.clear()
        for result in results:
            self.add(result)

    def read_passed(self) -> dict[str, FileResult]:
        """Return the results of the files whose tests have all run and passed."""
        return {name: result for name, result in self.read().items() if result.has_passed and result.is_whole}
