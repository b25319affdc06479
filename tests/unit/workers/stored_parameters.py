"""Parameters as stored files, and their means."""

import io
import os
from collections.abc import Sequence

import numpy as np

from agent.drivers.system.linux_calls import memfd_create
from agent.foundation.ids import JobId
from agent.wire.catalog_documents import Job
from agent.workers.aggregation.aggregation import RULES
from agent.workers.aggregation.blockwise import blocks, make_all, within
from agent.workers.aggregation.outer_optimizer import state_outline
from agent.workers.aggregation.parameter_files import Floats, Parameters, Stored, create, parse, write
from agent.workers.aggregation.rule import Buffers, Rule
from agent.workers.aggregation.rules.mean import Mean
from agent.workers.aggregation.updates import Updates

JOB = Job(JobId("mean-00000001"), "mnist-2nn", "digits", (), 1, 1, 8, 0.1, 1, 1, 60.0, "", ())


def content(parameters: Parameters) -> bytes:
    file = io.BytesIO()
    write(parameters, file)
    return file.getvalue()


def stored(parameters: Parameters) -> Stored:
    """Parameters as they are read from a file."""
    return parse(content(parameters))


def made(*values: float, label: str = "r/8") -> Stored:
    return stored(Parameters(label, {"w": np.array(values, np.float32)}))


def mean_of(
    more: Sequence[tuple[Stored, int]], updates: Updates | None = None, kind: type[Rule] = Mean, *, threads: int = 1
) -> Stored:
    """The mean of ``updates`` and ``more``."""
    updates = Updates() if updates is None else updates
    for update, samples in more:
        updates.include(update, samples)
    return result_of(kind(updates, JOB), threads)


def result_of(rule: Rule, threads: int = 1) -> Stored:
    wanted = list(blocks(rule.updates.like))
    values: Floats = np.full(sum(at.stop - at.start for at in wanted), np.nan, np.float32)
    make_all(rule, iter(wanted), threads, place=within(values))
    head = content(rule.updates.like)[: -values.nbytes or None]
    return parse(head + values.tobytes())


def outer_step(job: Job, base: Stored, mean: Floats, before: Stored | None) -> tuple[Floats, Stored]:
    """The values and the state that the job's outer optimizer makes of any mean."""

    class Given(Rule):
        def aggregate(self, at: slice, out: Floats, _: Buffers) -> None:
            out[:] = mean[at]

    kind, descriptor = RULES[job.outer], memfd_create("after")
    after = create(state_outline(base, kind.first_state(job)), descriptor)
    os.close(descriptor)
    return result_of(kind(Given(Updates(base), job), base, before, after)).values, after
