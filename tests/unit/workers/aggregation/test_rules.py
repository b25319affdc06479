"""Every rule writes the bytes that it was released with: aggregators of two releases take over from each other."""

from contextlib import ExitStack
from dataclasses import replace
from hashlib import sha256, shake_128
from pathlib import Path
from typing import get_args

import numpy as np
import pytest

from agent.logic.training.aggregation_messages import (
    BeginMean,
    FinishMean,
    FinishRange,
    IncludeRange,
    IncludeUpdate,
    JoinRanges,
)
from agent.logic.training.parameter_header import CONTROL
from agent.logic.training.update_ranges import cut
from agent.wire.catalog_documents import Job, OuterOptimizer, RobustRule
from agent.wire.limits import CHUNK_BYTES
from agent.workers.aggregation.aggregation import RULES, AggregationWorker
from agent.workers.aggregation.parameter_files import Parameters
from agent.workers.aggregation.rules.adam import Adam
from agent.workers.aggregation.rules.momentum import Momentum
from agent.workers.aggregation.rules.nesterov import Nesterov
from agent.workers.aggregation.rules.yogi import Yogi
from tests.unit.workers.stored_parameters import JOB, content

RELEASED = {
    (False, "none", "none"): "21f7281bf0396ec8",
    (False, "none", "scaffold"): "6b3730bed2ac7cec",
    (False, "momentum", "none"): "2e5e8716bc553adf",
    (False, "momentum", "scaffold"): "1ecbc623b503dcce",
    (False, "nesterov", "none"): "cb5554bfaf6d0212",
    (False, "nesterov", "scaffold"): "b592687a4701d02c",
    (False, "adam", "none"): "f60caf5f3c9d7134",
    (False, "adam", "scaffold"): "8f45e43fd6758166",
    (False, "yogi", "none"): "1aeaf69879f8ba4f",
    (False, "yogi", "scaffold"): "c3fa600bccf6a7fd",
    (True, "none", "none"): "557316cf1b5497ee",
    (True, "none", "scaffold"): "6e9054e015365922",
    (True, "momentum", "none"): "579482d87271231e",
    (True, "momentum", "scaffold"): "31c07570fc39082e",
    (True, "nesterov", "none"): "1ac9f0162bb3b25c",
    (True, "nesterov", "scaffold"): "a491d207d97ba9e3",
    (True, "adam", "none"): "edbe71734049bf01",
    (True, "adam", "scaffold"): "1a3f203196fb81df",
    (True, "yogi", "none"): "d3695ef246e46fe4",
    (True, "yogi", "scaffold"): "7ac1d86a2942af95",
}
"""Start of what ``digest`` gave at commit 3a624c4e, by ``is_float_mean``, ``outer`` and ``correction``."""
SIZES = {"a.weight": 70_001, "norm.running_var": 300, "z.bias": 30_000}


def file_of(seed: str, prefixes: tuple[str, ...] = ("",)) -> bytes:
    """Values of many magnitudes, which depend on no version of a library."""
    tensors = {}
    for name, size in ((prefix + name, n) for prefix in prefixes for name, n in SIZES.items()):
        numbers = np.frombuffer(shake_128((seed + name).encode()).digest(4 * size), "<i4")
        tensors[name] = np.ldexp(numbers.astype(np.float32), -30 - numbers % 24)
    return content(Parameters("r/8", tensors))


class Aggregator:
    def __init__(self, folder: Path) -> None:
        self._folder, self._worker = folder, AggregationWorker(2)
        self._files = 0

    def ask(self, message: object, *contents: bytes) -> list[bytes]:
        """Pass files with these contents; return them as they are afterwards."""
        paths = [self._folder / str(self._files + n) for n in range(len(contents))]
        self._files += len(paths)
        with ExitStack() as files:
            for path, data in zip(paths, contents, strict=True):
                path.write_bytes(data)
            self._worker.answer(message, [files.enter_context(file.open("r+b")).fileno() for file in paths])
        return [path.read_bytes() for path in paths]


def digest(folder: Path, job: Job, parts: int) -> str:
    """Of the parameters and the state after two rounds, each with a late update; ``parts``: ranges, 0 for none."""
    ask, base, state = Aggregator(folder).ask, file_of("base"), []
    prefixes = ("",) if job.correction == "none" else ("", CONTROL)
    for round_ in range(2):
        updates = [file_of(f"{round_}/{site}", prefixes) for site in range(3)]
        late = [] if job.correction != "none" else [file_of("older")]
        ranges = []
        for part, chunks in enumerate(cut(len(updates[0]), parts or 1)):
            ask(BeginMean(job, part, parts), base)
            for site, update in enumerate(updates):
                piece = update[chunks.start * CHUNK_BYTES : chunks.stop * CHUNK_BYTES]
                ask(IncludeUpdate(7 + 100 * site), piece, *(late if site == 1 else ()))
            ranges += ask(FinishRange(), b"") if parts else []
        if parts:
            ask(BeginMean(job), base)
            for span in ranges:
                ask(IncludeRange(), span)
        base, after, *_ = ask(JoinRanges() if parts else FinishMean(), b"", b"", *state)
        state = [after]
    return sha256(base + state[0]).hexdigest()[:16]


@pytest.mark.parametrize("parts", [0, 2])
@pytest.mark.parametrize("settings", RELEASED, ids=str)
def test_a_rule_writes_the_bytes_of_its_release(tmp_path: Path, settings: tuple, parts: int) -> None:
    is_float_mean, outer, correction = settings
    job = replace(JOB, is_float_mean=is_float_mean, outer=outer, outer_rate=0.3, correction=correction)
    assert digest(tmp_path, job, parts) == RELEASED[settings]


def test_every_rule_that_a_job_may_name_has_a_file() -> None:
    assert {*get_args(OuterOptimizer), *get_args(RobustRule), "mean", "float_mean"} - {"none"} == RULES.keys()
    assert [RULES[name] for name in ("momentum", "nesterov", "adam", "yogi")] == [Momentum, Nesterov, Adam, Yogi]
