"""What the gate lets out, and what the aggregation makes of it."""

import io
import os
from collections.abc import Callable, Iterator
from dataclasses import replace

import numpy as np
import pytest
from safetensors.numpy import save

from agent.drivers.system.linux_calls import memfd_create
from agent.foundation.errors import Malformed
from agent.logic.bundles.error_summary import summary_of
from agent.logic.training.aggregation_messages import Averaged, BeginMean, FinishMean, IncludeUpdate
from agent.logic.training.privacy_filter_messages import ReleaseUpdate
from agent.logic.training.trainer_messages import AttemptFailed
from agent.wire.catalog_documents import Job
from agent.workers.aggregation.aggregation import AggregationWorker
from agent.workers.aggregation.parameter_files import Parameters, Stored, mapped, parse
from agent.workers.aggregation.quantization import BLOCK
from agent.workers.aggregation.quantized_updates import HEAD, UpdateLayout
from agent.workers.privacy_filter.filter_process import answer
from tests.unit.workers.stored_parameters import JOB, content, stored

SHAPES = {"a.bias": (7,), "a.weight": (3, 171), "count": (), "empty": (0, 4), "z": (601, 499)}
"""Odd sizes; the last is longer than what is rounded at a time."""
File = Callable[..., int]


@pytest.fixture
def file() -> Iterator[File]:
    opened: list[int] = []

    def make(data: bytes | memoryview = b"") -> int:
        opened.append(memfd_create("test"))
        io.FileIO(opened[-1], "w", closefd=False).write(data)
        return opened[-1]

    yield make
    for descriptor in opened:
        os.close(descriptor)


def drawn(seed: int, around: Stored | None = None, scale: float = 1.0) -> Stored:
    random = np.random.default_rng(seed)
    tensors = {
        name: np.asarray(scale * random.standard_normal(shape) + (around.tensors[name] if around else 0), np.float32)
        for name, shape in SHAPES.items()
    }
    return parse(bytearray(content(Parameters("r/8", tensors))))  # type: ignore[arg-type]


def released(
    file: File, job: Job, trained: bytes | memoryview, base: Stored, before: bytes = b"", round_: int = 1
) -> tuple[bytes, bytes]:
    """The update and the remainder."""
    out, left = file(), file()
    more = [left, *([file(before)] if before else [])] if job.is_quantized else []
    answer(ReleaseUpdate(job, round_), [file(trained), file(base.content), out, *more])
    return bytes(mapped(out)), bytes(mapped(left)) if more else b""


def averaged(
    file: File, job: Job, base: Stored, *updates: bytes, started_from: Stored | None = None
) -> Stored | Averaged:
    worker, out = AggregationWorker(), file()
    worker.answer(BeginMean(job), [file(base.content)])
    for update in updates:
        older = [file(started_from.content)] if started_from else []
        worker.answer(IncludeUpdate(1), [file(update), *older])
    reply = worker.answer(FinishMean(), [out])
    assert isinstance(reply, Averaged)
    return reply if reply.spoiled else parse(mapped(out))


def test_only_values_pass_the_gate_and_no_other_byte_of_the_trainers_file(file: File) -> None:
    base, trained = drawn(1), drawn(2)
    with_a_row = save(dict(trained.tensors), {"atoll": "r/8", "note": "Ada Lovelace, 36, positive"})
    assert released(file, JOB, with_a_row, base)[0] == trained.content


@pytest.mark.parametrize("bits", [32, 8])
def test_the_gate_refuses_other_tensors_and_tells_others_nothing_of_a_diverged_one(file: File, bits: int) -> None:
    job, base, trained = replace(JOB, update_bits=bits), drawn(1), drawn(2)  # type: ignore[arg-type]
    more = stored(Parameters("r/8", {**trained.tensors, "Ada": np.zeros(1, np.float32)}))
    for wrong in (more.content, trained.content[:-4], bytes(trained.content) + b"Ada!", b""):
        with pytest.raises(Malformed) as caught:
            released(file, job, wrong, base)
        assert "Ada" not in summary_of(caught.value)
    trained.tensors["a.weight"][1, 1] = np.nan
    with pytest.raises(AttemptFailed, match=r"a\.weight") as failed:
        released(file, job, trained.content, base)
    assert summary_of(failed.value) == "the update is not finite: training diverged"


@pytest.mark.parametrize(("bits", "share"), [(8, 0.26), (4, 0.135)])
def test_a_quantized_update_is_small_and_within_half_a_step_of_the_trained_values(
    file: File, bits: int, share: float
) -> None:
    job, base = replace(JOB, update_bits=bits), drawn(1)  # type: ignore[arg-type]
    trained = drawn(2, base, 0.01)
    trained.tensors["z"][0, 0] += 100
    update, left = released(file, job, trained.content, base)
    assert len(update) < share * len(trained.content)
    mean = averaged(file, job, base, update)
    assert isinstance(mean, Stored)
    np.testing.assert_allclose(mean.values + parse(left).values, trained.values, atol=1e-5)
    for name in ("a.bias", "count"):
        np.testing.assert_allclose(mean.tensors[name], trained.tensors[name], atol=1e-6)
    errors = np.abs(mean.tensors["z"] - trained.tensors["z"]).ravel()[BLOCK:]
    assert 0 < errors.max() < 0.06 / (2**bits - 2), "the outlier spoils only its own block"


@pytest.mark.parametrize("bits", [8, 4])
def test_any_part_of_a_quantized_update_reads_as_in_the_whole(file: File, bits: int) -> None:
    base = drawn(1)
    update, _ = released(file, replace(JOB, update_bits=bits), drawn(2).content, base)  # type: ignore[arg-type]
    change = UpdateLayout(base, bits).read(memoryview(update))
    whole = change.block(slice(0, base.values.size))
    for first in (0, 6, 7, 8, 262, 263, 519, 520, 521, 778, base.values.size - 1):
        for size in (1, 2, 255, 513):
            at = slice(first, min(first + size, whole.size))
            assert np.array_equal(change.block(at), whole[at])


def test_a_change_too_small_for_one_update_arrives_over_several_rounds(file: File) -> None:
    job = replace(JOB, update_bits=4)
    step = np.array([[1.0, 0.03]], np.float32)
    reached = {}
    for has_feedback in (True, False):
        now, left = stored(Parameters("r/8", {"w": 0 * step})), b""
        for round_ in range(1, 21):
            trained = content(Parameters("r/8", {"w": now.tensors["w"] + step}))
            update, left = released(file, job, trained, now, left * has_feedback, round_)
            now = averaged(file, job, now, update)  # type: ignore[assignment]
        reached[has_feedback] = float(now.values[1])
    assert reached == {True: pytest.approx(0.6, abs=1 / 14), False: 0.0}


def test_a_damaged_remainder_is_ignored_and_each_round_has_other_bytes(file: File) -> None:
    job, base = replace(JOB, update_bits=8), drawn(1)
    update, left = released(file, job, base.content, base)
    assert not parse(left).values.any()
    for damaged in (left[:-1], left[:-4] + np.float32("nan").tobytes()):
        assert released(file, job, base.content, base, damaged)[0] == update
    assert released(file, job, base.content, base, round_=2)[0] != update


def test_a_late_quantized_update_counts_by_its_change_beside_the_mean_of_a_region(file: File) -> None:
    job, older, base = replace(JOB, update_bits=8), drawn(1), drawn(2)
    trained = drawn(3, older, 0.01)
    update, _ = released(file, job, trained.content, older)
    mean = averaged(file, job, base, update, bytes(trained.content), started_from=older)
    assert isinstance(mean, Stored)
    np.testing.assert_allclose(mean.values - base.values, trained.values - older.values, atol=2e-4)


def test_the_aggregation_refuses_quantized_updates_that_are_wrong(file: File) -> None:
    job, base = replace(JOB, update_bits=8), drawn(1)
    update, _ = released(file, job, drawn(2).content, base)
    for other_job, wrong in (
        (JOB, update),
        (replace(job, update_bits=4), update),
        (job, update[:-4]),
        (job, update[:9]),
        (job, update + bytes(4)),
    ):
        with pytest.raises(Malformed):
            averaged(file, other_job, base, wrong)
    first_step = HEAD.size + 4 * 7
    for step in ("nan", "inf", "3e38"):
        bad = update[:first_step] + np.float32(step).tobytes() + update[first_step + 4 :]
        reply = averaged(file, job, base, update, bad)
        assert isinstance(reply, Averaged)
        assert reply.spoiled == (1,)
