"""Rounds with ``update_bits`` and ``result_bits``, through the gate's and the aggregation's own code."""

import contextlib
import hashlib
import os
from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np

from agent.drivers.system.linux_calls import memfd_create
from agent.logic.training.aggregation_messages import (
    ApplyRanges,
    Averaged,
    BeginMean,
    FinishMean,
    FinishRange,
    IncludeRange,
    IncludeUpdate,
    JoinRanges,
)
from agent.logic.training.privacy_filter_messages import ReleaseUpdate
from agent.logic.training.quantized_range_header import find_ranges
from agent.logic.training.update_ranges import cut, parts_of
from agent.wire.catalog_documents import Job
from agent.wire.limits import CHUNK_BYTES
from agent.workers.aggregation.aggregation import AggregationWorker
from agent.workers.aggregation.parameter_files import Parameters
from agent.workers.privacy_filter.filter_process import answer
from tests.unit.workers.stored_parameters import JOB, content

SMALL = replace(JOB, update_bits=4, result_bits=4, outer="nesterov", outer_rate=0.7, outer_momentum=0.6)
OUTERS = ("none", "momentum", "nesterov", "adam", "yogi")


class Spoiled(Exception):
    """The aggregation has named these updates."""


@contextlib.contextmanager
def files(*contents: bytes) -> Iterator[list[int]]:
    descriptors = [memfd_create("test") for _ in contents]
    try:
        for descriptor, data in zip(descriptors, contents, strict=True):
            os.write(descriptor, data)
        yield descriptors
    finally:
        for descriptor in descriptors:
            os.close(descriptor)


def written(descriptor: int) -> bytes:
    return os.pread(descriptor, os.fstat(descriptor).st_size, 0)


def release(job: Job, round_: int, trained: bytes, base: bytes, left: bytes = b"") -> tuple[bytes, bytes]:
    """The update and the remainder."""
    with files(trained, base, b"", b"", *([left] if left else [])) as given:
        answer(ReleaseUpdate(job, round_), given if job.is_quantized else given[:3], threads=2)
        return written(given[2]), written(given[3])


def parts(job: Job, update: bytes) -> list[bytes]:
    if not job.is_quantized:
        return [update[at.start * CHUNK_BYTES : at.stop * CHUNK_BYTES] for at in cut(len(update), parts_of(job))]
    found = find_ranges(lambda length, at: update[at : at + length], len(update))
    return [update[place.start : place.stop] for _, place in found]


def _compute(
    begin: BeginMean, base: bytes, inputs: Sequence[tuple], finish: object, state: bytes
) -> tuple[bytes, bytes]:
    worker = AggregationWorker(threads=2)
    for message, *data in [(begin, base), *inputs]:
        with files(*data) as given:
            worker.answer(message, given)
    with files(b"", b"", *([state] if state else [])) as given:
        reply = worker.answer(finish, given[:1] if isinstance(finish, FinishRange) else given)
        assert isinstance(reply, Averaged)
        if reply.spoiled:
            raise Spoiled(*reply.spoiled)
        assert reply.bytes == len(written(given[0]))
        return written(given[0]), written(given[1])


def aggregate(job: Job, round_: int, base: bytes, updates: Sequence[tuple]) -> bytes:
    """``updates``: each with its weight, and a late one also with the parameters that it started from."""
    inputs = [(IncludeUpdate(weight), update, *started_from) for update, weight, *started_from in updates]
    return _compute(BeginMean(job, round=round_), base, inputs, FinishMean(), b"")[0]


def aggregate_range(
    job: Job, round_: int, base: bytes, updates: Sequence[tuple[bytes, int]], part: tuple[int, int]
) -> bytes:
    inputs = [(IncludeUpdate(weight), update) for update, weight in updates]
    return _compute(BeginMean(job, *part, round_), base, inputs, FinishRange(), b"")[0]


def aggregate_ranges(job: Job, round_: int, base: bytes, updates: Sequence[tuple[bytes, int]]) -> list[bytes]:
    cut_updates = [(parts(job, update), weight) for update, weight in updates]
    count = len(cut_updates[0][0])
    return [
        aggregate_range(job, round_, base, [(found[part], weight) for found, weight in cut_updates], (part, count))
        for part in range(count)
    ]


def join(job: Job, round_: int, base: bytes, ranges: Sequence[bytes]) -> bytes:
    inputs = [(IncludeRange(), part) for part in ranges]
    return _compute(BeginMean(job, round=round_), base, inputs, JoinRanges(), b"")[0]


def apply(job: Job, round_: int, base: bytes, ranges: Sequence[bytes], state: bytes = b"") -> tuple[bytes, bytes]:
    """The parameters and the state."""
    inputs = [(IncludeRange(), part) for part in ranges]
    return _compute(BeginMean(job, round=round_), base, inputs, ApplyRanges(), state)


def fixed_parameters(seed: str) -> bytes:
    """Values that are made of hashed bits alone, so that they depend on no library; many are subnormal."""
    tensors = {}
    for name, shape, exponent in (
        ("a.running_var", (9,), 120),
        ("b.bias", (33,), 120),
        ("c.weight", (5, 211), 120),
        ("d.squares_are_subnormal", (3, 100), 58),
        ("e.subnormal", (3, 101), 0),
    ):
        bits = np.frombuffer(hashlib.shake_128(f"{seed} {name}".encode()).digest(4 * int(np.prod(shape))), "<u4")
        tensors[name] = ((bits & 0x807F_FFFF) + (exponent << 23)).view(np.float32).reshape(shape)
    return content(Parameters("r/8", tensors))


def fixed_rounds(outer: str, bits: int) -> Iterator[tuple[Job, bytes, bytes, bytes, bytes, bytes]]:
    """For three rounds: the job, base and state before, the result, and parameters and state after."""
    job = replace(SMALL, outer=outer, is_float_mean=True, update_bits=32, result_bits=bits)  # type: ignore[arg-type]
    base, state = fixed_parameters("base"), b""
    for round_ in (1, 2, 3):
        # Float32 updates and sums: the integer mean would round the subnormal values away.
        updates = [(fixed_parameters(f"{round_} {site}"), 3 + site) for site in range(2)]
        result = aggregate(job, round_, base, updates)
        after = apply(job, round_, base, [result], state)
        yield job, base, state, result, *after
        base, state = after


def fixed_digest() -> str:
    digest = hashlib.sha256()
    for outer in OUTERS:
        for bits in (4, 8):
            for *_, result, parameters, state in fixed_rounds(outer, bits):
                digest.update(result + parameters + state)
    return digest.hexdigest()
