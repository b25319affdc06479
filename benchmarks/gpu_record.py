"""What a step of ``make gpu`` has found. Each row goes to a file at once, so that a step which is cut loses none."""

import json
import multiprocessing
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from statistics import fmean
from typing import Any, TypeVar

import pynvml

T = TypeVar("T")
ROWS = "rows.jsonl"
LOOK_S = 0.2
ERROR_CHARS_MAX = 3000


class Result(StrEnum):
    """Of a row. The first three are also those of ``atoll doctor``."""

    PASSED = "passed"
    FAILED = "failed"
    NOT_MEASURED = "not_measured"
    MEASURED = "measured"
    """Figures without a goal."""
    MISSED = "missed"
    """A figure below its goal."""
    CUT = "cut"
    """The step has overrun its time."""


def make_row(name: str, result: Result, evidence: str, figures: Mapping[str, Any] | None = None) -> dict[str, Any]:
    return {"name": name, "result": result, "evidence": evidence, "figures": figures or {}}


@dataclass(frozen=True)
class Record:
    """The rows of one step. A later row replaces an earlier one of the same name."""

    folder: Path
    """The step's own. The report takes the end of each ``*.log`` in it."""

    def add(self, name: str, result: Result, evidence: str = "", figures: Mapping[str, Any] | None = None) -> None:
        with (self.folder / ROWS).open("a") as file:
            file.write(json.dumps(make_row(name, result, evidence, figures)) + "\n")

    def add_figures(self, name: str, figures: Mapping[str, Any]) -> None:
        self.add(name, Result.MEASURED, figures=figures)

    def add_ratio(self, name: str, ours: float | None, theirs: float | None, goal: float) -> None:
        if ours is None or not theirs:
            self.add(name, Result.NOT_MEASURED, f"the figure of {'Atoll' if ours is None else 'the peer'} is missing")
            return
        ratio = ours / theirs
        result = Result.PASSED if ratio >= goal else Result.MISSED
        self.add(name, result, figures={"ratio": round(ratio, 3), "goal": goal})

    @contextmanager
    def attempt(self, name: str) -> Iterator[None]:
        """Record an error as a failed row and go on, because the next chance to use this GPU may be far off."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - it is reported
            traceback.print_exc()
            self.add(name, Result.FAILED, f"{type(error).__name__}: {error}"[:ERROR_CHARS_MAX])

    def read(self) -> list[dict[str, Any]]:
        path = self.folder / ROWS
        lines = path.read_text().splitlines(keepends=True) if path.exists() else []
        rows = [json.loads(line) for line in lines if line.endswith("\n")]  # a kill may tear the last one
        return [*{row["name"]: row for row in rows}.values()]


@dataclass(frozen=True)
class Trial:
    """What each step is given."""

    record: Record
    shared: Path
    """A folder of all steps."""
    is_tiny: bool
    config: Path | None

    @property
    def device(self) -> str:
        return "cpu" if self.is_tiny else "cuda"


class GpuWatch:
    """Samples what ``nvidia-smi`` calls utilization: the share of the time in which any kernel runs on GPU 0."""

    def __init__(self) -> None:
        self._samples: list[tuple[float, int]] = []
        try:
            pynvml.nvmlInit()
            gpu = pynvml.nvmlDeviceGetHandleByIndex(0)
            pynvml.nvmlDeviceGetUtilizationRates(gpu)
        except pynvml.NVMLError:
            return  # no driver, or a GPU that does not tell; every share is then None
        threading.Thread(target=self._watch, args=(gpu,), daemon=True).start()

    def _watch(self, gpu: object) -> None:
        while True:
            self._samples.append((time.monotonic(), pynvml.nvmlDeviceGetUtilizationRates(gpu).gpu))
            time.sleep(LOOK_S)

    def busy_share(self, since: float, until: float = float("inf")) -> float | None:
        percents = [percent for at, percent in self._samples if since <= at <= until]
        return round(fmean(percents) / 100, 2) if percents else None

    def draw(self, since: float) -> str:
        """Return a digit for each second, from 0 for idle to 9 for busy, and ``-`` where nothing is known."""
        shares = [self.busy_share(at, at + 1) for at in range(int(since), int(time.monotonic()))]
        return "".join("-" if share is None else str(min(9, int(10 * share))) for share in shares)


def in_own_process(function: Callable[..., T], *arguments: object) -> T:
    """Call a function whose GPU memory must be free afterwards."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(function, *arguments).result()
