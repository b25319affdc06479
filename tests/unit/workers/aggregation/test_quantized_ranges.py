"""Updates and results as quantized ranges: their values, and what is refused."""

import hashlib
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from agent.foundation.errors import Malformed, UsageError
from agent.foundation.ids import JobId
from agent.logic.training.quantized_range_header import HEADER_BYTES
from agent.wire.catalog_documents import Job
from agent.wire.limits import CHUNK_BYTES
from agent.workers.aggregation.parameter_files import Floats, Parameters, parse
from tests.unit.workers.quantized_rounds import (
    SMALL,
    Spoiled,
    aggregate,
    aggregate_range,
    aggregate_ranges,
    apply,
    fixed_parameters,
    join,
    parts,
    release,
)
from tests.unit.workers.stored_parameters import JOB, content

SHAPES = {"a.bias": (7,), "b": (301, 433), "count": (), "empty": (0, 4), "m": (70_001,), "n.running_var": (2, 150)}
SHAPES |= {"z": (171, 401)}
"""Five chunks, whose borders lie within rounded and exact tensors."""
CUT = replace(SMALL, ranges=3)
WEIGHTS = (5, 1, 3)


def drawn(seed: int, shapes: dict[str, tuple[int, ...]] = SHAPES) -> bytes:
    random = np.random.default_rng(seed)
    tensors = {name: np.asarray(random.standard_normal(shape), np.float32) for name, shape in shapes.items()}
    return content(Parameters("r/8", tensors))


def trained(base: bytes, seed: int) -> bytes:
    found = parse(base)
    change = np.random.default_rng(seed).standard_normal(found.values.size, np.float32) / 64
    return found.head + (found.values + change).tobytes()


def updates_of(job: Job, base: bytes, round_: int = 1) -> list[tuple[bytes, int]]:
    return [(release(job, round_, trained(base, site), base)[0], weight) for site, weight in enumerate(WEIGHTS)]


BASE = drawn(0)


def rounded(change: Floats, bits: int) -> Floats:
    """The change after rounding, written from the description of the format."""
    found, start, like = change.copy(), 0, parse(BASE)
    borders = range(-len(like.head) // 4, change.size, CHUNK_BYTES // 4)
    for name, tensor in like.tensors.items():
        end = start + tensor.size
        if bits < 32 and tensor.ndim > 1 and "running" not in name:
            for piece in np.split(found[start:end], [border - start for border in borders if start < border < end]):
                for block in np.split(piece, range(256, piece.size, 256)) if piece.size else ():
                    step = np.abs(block).max() / np.float32(2 ** (bits - 1) - 1)
                    block[:] = np.round(block / step) * step
        start = end
    return found


@pytest.mark.parametrize(("update_bits", "result_bits"), [(4, 4), (8, 4), (32, 8), (4, 32)])
def test_rounds_equal_diloco_with_error_feedback_and_a_rounded_mean(update_bits: Any, result_bits: Any) -> None:
    job = replace(CUT, update_bits=update_bits, result_bits=result_bits)
    job = job if job.has_small_results else replace(job, outer="none")
    base, state, remainders = BASE, b"", [b""] * 3
    momentum, *unsent = (np.zeros_like(parse(BASE).values) for _ in range(4))
    for round_ in (1, 2, 3):
        shared, updates, arrived = parse(base).values, [], []
        for site, weight in enumerate(WEIGHTS):
            own = trained(base, 10 * round_ + site)
            update, remainders[site] = release(job, round_, own, base, remainders[site])
            updates.append((update, weight))
            unsent[site] += parse(own).values - shared
            sent = rounded(unsent[site], update_bits)
            unsent[site] -= sent
            arrived.append(shared + sent if job.is_quantized else parse(own).values)
        mean = np.average(np.array(arrived, np.float64), axis=0, weights=WEIGHTS).astype(np.float32)
        ranges = aggregate_ranges(job, round_, base, updates)
        if not job.has_small_results:
            base = join(job, round_, base, ranges)
            np.testing.assert_allclose(parse(base).values, mean, atol=1e-6, rtol=0)
            continue
        change = rounded(mean - shared, result_bits)
        momentum = np.float32(0.6) * momentum + change
        wanted = parse(bytearray(base))  # type: ignore[arg-type]
        wanted.values[:] = shared + np.float32(0.7) * (change + np.float32(0.6) * momentum)
        wanted.tensors["n.running_var"][:] = parse(wanted.head + mean.tobytes()).tensors["n.running_var"]
        base, state = apply(job, round_, base, ranges, state)
        np.testing.assert_allclose(parse(base).values, wanted.values, atol=1e-6, rtol=0)
        np.testing.assert_allclose(parse(state).values, momentum, atol=1e-6, rtol=0)


@pytest.mark.parametrize("update_bits", [4, 32])
def test_neither_the_number_of_ranges_nor_the_order_of_updates_changes_a_bit(update_bits: Any) -> None:
    whole = replace(SMALL, update_bits=update_bits)
    updates = updates_of(whole, BASE)
    result = aggregate(whole, 1, BASE, updates)
    wanted = apply(whole, 1, BASE, [result])
    assert aggregate(whole, 1, BASE, updates[::-1]) == result
    group = aggregate_range(whole, 1, BASE, updates, (0, 1))
    assert parse(group).label == "r/8", "the mean of a group is float32"
    assert join(whole, 1, BASE, [group]) == result
    for count in (2, 3, 64):
        job = replace(whole, ranges=count)
        updates = updates_of(job, BASE)[::-1]
        ranges = aggregate_ranges(job, 1, BASE, updates)
        assert len(ranges) == min(count, 5)
        assert apply(job, 1, BASE, ranges) == wanted
        assert join(job, 1, BASE, ranges) == result
        assert aggregate(job, 1, BASE, updates) == result, "as `atoll job try` does it"


def test_ranges_are_small() -> None:
    base = drawn(1, {"w": (512, 512)})
    updates = updates_of(CUT, base)
    assert len(updates[0][0]) < 0.13 * len(base)
    assert sum(map(len, aggregate_ranges(CUT, 1, base, updates))) < 0.13 * len(base)


def test_a_range_may_cover_nothing_but_the_header() -> None:
    base = drawn(1, {f"{number:0400}": (2, 3) for number in range(700)})
    job = replace(SMALL, ranges=2)
    ranges = aggregate_ranges(job, 1, base, updates_of(job, base))
    assert [len(part) == HEADER_BYTES for part in ranges] == [True, False]
    assert apply(job, 1, base, ranges) == apply(SMALL, 1, base, [aggregate(SMALL, 1, base, updates_of(SMALL, base))])


def test_without_any_change_parts_rounds_and_results_are_still_different_blobs() -> None:
    blobs = []
    for round_ in (1, 2):
        update, _ = release(CUT, round_, BASE, BASE)
        ranges = aggregate_ranges(CUT, round_, BASE, [(update, 1), (update, 2)])
        assert apply(CUT, round_, BASE, ranges)[0] == BASE
        blobs += [*parts(CUT, update), *ranges]
    assert len(set(blobs)) == 12


def test_a_late_update_counts_by_its_change_without_the_older_parameters() -> None:
    older, job = drawn(7), replace(CUT, update_bits=8, result_bits=8, outer="none")
    update, _ = release(job, 1, trained(older, 1), older)
    parameters, _ = apply(job, 3, BASE, aggregate_ranges(job, 3, BASE, [(update, 1)]))
    change = parse(trained(older, 1)).values - parse(older).values
    np.testing.assert_allclose(parse(parameters).values - parse(BASE).values, change, atol=1e-3)


def test_a_robust_rule_leaves_out_a_bad_site_before_the_rounding() -> None:
    job = replace(SMALL, robust_rule="median", outer="none")
    updates = [*updates_of(job, BASE)[:2], (release(job, 1, drawn(9), BASE)[0], 1000)]
    parameters, _ = apply(job, 1, BASE, [aggregate(job, 1, BASE, updates)])
    assert 0 < np.abs(parse(parameters).values - parse(BASE).values).max() < 0.1


def test_a_result_with_a_misplaced_missing_doubled_or_foreign_range_is_refused() -> None:
    updates = updates_of(CUT, BASE)
    first, second, third = aggregate_ranges(CUT, 1, BASE, updates)

    def second_of(job: Job, round_: int = 1, base: bytes = BASE) -> bytes:
        return aggregate_ranges(job, round_, base, updates_of(job, base)[:1])[1]

    renamed = BASE.replace(b"a.bias", b"a.gain")
    for wrong, text in (
        ([], "missing"),
        ([first, second], "missing"),
        ([first, third], "misplaced"),
        ([second, first, third], "misplaced"),
        ([first, second, second, third], "misplaced"),
        ([first, second, third, third], "misplaced"),
        ([first, second[:-4], third], "cut off"),
        ([first, second[:20], third], "no quantized range"),
        ([first, second + bytes(4), third], "no quantized range"),
        ([BASE], "no quantized range"),
        ([first, parts(CUT, updates[0][0])[1], third], "not part of this job's result"),
        ([first, second_of(replace(CUT, id=JobId("other"))), third], "not part of this job's result"),
        ([first, second_of(CUT, base=renamed), third], "not part of this job's result"),
        ([first, second_of(replace(CUT, result_bits=8)), third], "has 8 bits"),
        ([first, second_of(CUT, 2), third], "of round 2"),
    ):
        for step in (apply, join):
            with pytest.raises(Malformed, match=text):
                step(CUT, 1, BASE, wrong)
    with pytest.raises(Malformed, match="of round 1"):
        apply(CUT, 2, BASE, [first, second, third])


def test_a_part_of_an_update_is_refused_in_another_place_or_format() -> None:
    update, _ = updates_of(CUT, BASE)[0]
    for wrong in (
        parts(CUT, update)[0],
        update,
        parts(CUT, updates_of(CUT, BASE, round_=2)[0][0])[1],
        updates_of(replace(JOB, update_bits=4), BASE)[0][0],
        aggregate_ranges(CUT, 1, BASE, [(update, 1)])[1],
    ):
        with pytest.raises(Malformed):
            aggregate_range(CUT, 1, BASE, [(wrong, 1)], (1, 3))


@pytest.mark.parametrize("step", ["nan", "inf", "3e38", "1e16"])
def test_a_step_that_is_not_finite_names_its_update_or_fails_the_result(step: str) -> None:
    def spoiled(data: bytes) -> bytes:
        return data[:HEADER_BYTES] + np.float32(step).tobytes() + data[HEADER_BYTES + 4 :]

    updates = updates_of(CUT, BASE)
    good = parts(CUT, updates[0][0])[1]
    with pytest.raises(Spoiled, match=r"^1$"):
        aggregate_range(CUT, 1, BASE, [(good, 1), (spoiled(good), 1)], (1, 3))
    first, second, third = aggregate_ranges(CUT, 1, BASE, updates)
    for outer in ("none", "adam"):
        with pytest.raises(Malformed, match="'b' is not finite"):
            apply(replace(CUT, outer=outer), 1, BASE, [first, spoiled(second), third])  # type: ignore[arg-type]
    with pytest.raises(Malformed, match="not finite"):
        join(SMALL, 1, BASE, [BASE[:-4] + np.float32(step).tobytes()])


def test_small_results_are_refused_with_control_variates() -> None:
    with pytest.raises(UsageError, match="result_bits"):
        aggregate(replace(SMALL, correction="scaffold"), 1, BASE, [])


def test_whole_quantized_updates_and_their_mean_have_the_bytes_of_release_0_5() -> None:
    digest = hashlib.sha256()
    for bits in (4, 8):
        job = replace(JOB, update_bits=bits)  # type: ignore[arg-type]
        small = fixed_parameters("base")
        large = content(
            Parameters(
                "r/8", {"b": np.resize(parse(small).values, (70_001,)), "w": np.resize(parse(small).values, (601, 499))}
            )
        )
        for base in (small, large):
            head, values, left = parse(base).head, parse(base).values, b""
            for round_ in (1, 2):
                update, left = release(job, round_, head + np.roll(values, round_).tobytes(), base, left)
                digest.update(update + aggregate(job, round_, base, [(update, 1)]))
    assert digest.hexdigest() == "9d395b8dbc8bcea222ee9971c63791b8fdad27992e2dbf62f892fc02014af41f"
