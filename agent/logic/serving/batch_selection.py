"""Dynamic batching: which waiting requests run together.

Requests are joined along their first dimension, and only if the model treats rows independently
(``serving.onnx.row_independence``) and all other dimensions are equal. By default a request never waits for others:
a free runner takes what is queued, like Triton's dynamic batching with zero delay. An operator can allow a
delay (``BatchSettings``), which pays off on an accelerator with spare capacity.

The best batch size is measured while serving, for each model and input shape: on a CPU two small images may be cheaper
together and four large ones more expensive; on a GPU sixty-four cost as much as one.
"""

from collections import OrderedDict
from collections.abc import Hashable, Sequence
from math import ceil

from agent.foundation.frozen_struct import Struct

ROWS_MAX = 64
"""Rows of one batch: each request waits for all of them."""
RUN_US_MAX = 100_000
"""Longest run of a batch, microseconds."""
GAIN_MIN = 0.97
"""Doubling a batch must make each row at least 3 % cheaper, else it only adds waiting and copies."""
GPU_RUN_US_MAX, GPU_GAIN_MIN = 1_000_000, 0.7
"""A batch on a GPU may exceed ``RUN_US_MAX``, as long as doubling it makes each row much cheaper."""
SMOOTHING = 0.2
TRY_AGAIN_RUNS = 500
"""A batch size that did not pay is tried again after this many runs: the load of the machine may have changed."""
FORMS_MAX = 64
"""Input shapes remembered for one model; the least recently used is dropped."""
_FIRST_TRY_ROWS = 2


class BatchSettings(Struct):
    """The operator's settings for batches; by default the learned size alone decides.

    Source: Triton's ``max_queue_delay_microseconds`` and ``preferred_batch_size``
    (triton-inference-server/server ``docs/user_guide/batcher.md``).
    """

    delay_s: float = 0.0
    """Longest time that the first request waits for others, seconds since its arrival."""
    preferred: tuple[int, ...] = ()
    """Preferred batch sizes in requests, rising. Reaching one ends the wait, and the largest one reached is the
    size of the batch; if none is reached, all waiting requests run."""

    def taken(self, waiting: int, best: int) -> int:
        """Return how many of ``waiting`` requests run together; ``best`` is the learned size."""
        count = min(waiting, best)
        if not self.preferred:
            return count
        return max((size for size in self.preferred if size <= count), default=count)

    def is_enough(self, waiting: int, best: int) -> bool:
        """Whether to stop waiting for more requests."""
        return waiting >= best or any(size <= waiting for size in self.preferred)


class BatchSizes:
    """Learned batch sizes of one model, by input shape."""

    def __init__(self, rows_max: int = ROWS_MAX, *, is_on_gpu: bool = False) -> None:
        """``rows_max`` 1 turns batching off."""
        self._rows_max, self._is_on_gpu = rows_max, is_on_gpu
        self._forms: OrderedDict[Hashable, _Costs] = OrderedDict()
        self.may_join = rows_max > 1
        """Whether batching is on."""
        self.most = min(rows_max, _FIRST_TRY_ROWS)
        """Largest number of rows of any form to run together now."""

    def rows_max(self, form: Hashable) -> int:
        """Return how many rows of ``form`` to run together now."""
        costs = self._forms.get(form)
        return min(self._rows_max, _FIRST_TRY_ROWS if costs is None else costs.rows_max)

    def record(self, form: Hashable, rows: int, run_us: int) -> None:
        """Record that ``rows`` of ``form`` took ``run_us`` microseconds together."""
        if not self.may_join or rows < 1:
            return
        costs = self._forms.get(form)
        former_rows_max = 0 if costs is None else costs.rows_max
        if costs is None:
            costs = self._forms[form] = _Costs(is_on_gpu=self._is_on_gpu)
        self._forms.move_to_end(form)
        if len(self._forms) > FORMS_MAX:
            self._forms.popitem(last=False)
        costs.record(rows, run_us)
        if costs.rows_max != former_rows_max:
            known = list(self._forms.values())  # a copy, because other runners record meanwhile
            self.most = min(self._rows_max, max((other.rows_max for other in known), default=costs.rows_max))


class _Costs:
    """Measured microseconds per row, by batch size rounded down to a power of two."""

    def __init__(self, *, is_on_gpu: bool) -> None:
        self._is_on_gpu = is_on_gpu
        self._seen_rows: set[int] = set()
        self._row_us: dict[int, float] = {}
        self._runs = 0
        self.rows_max = 1

    def _best_rows(self) -> int:
        """Double the size while that makes rows cheaper; try the first size without a measurement."""
        rows = 1
        while rows < ROWS_MAX:
            here, twice = self._row_us.get(rows), self._row_us.get(2 * rows)
            if here is None or 2 * rows * here > (GPU_RUN_US_MAX if self._is_on_gpu else RUN_US_MAX):
                return rows
            if twice is None:
                return 2 * rows
            if twice > (GPU_GAIN_MIN if 2 * rows * here > RUN_US_MAX else GAIN_MIN) * here:
                return rows
            rows *= 2
        return rows

    def record(self, rows: int, run_us: int) -> None:
        if self._is_on_gpu and rows <= ROWS_MAX and rows not in self._seen_rows:
            self._seen_rows.add(rows)  # the first run of a shape also allocates memory and chooses kernels
            return
        step, row_us = 1 << (rows.bit_length() - 1), run_us / rows
        known = self._row_us.get(step)
        self._row_us[step] = row_us if known is None else known + SMOOTHING * (row_us - known)
        self._runs += 1
        if self._runs % TRY_AGAIN_RUNS == 0:
            self._row_us.pop(2 * self._best_rows(), None)
        self.rows_max = self._best_rows()


def share(waiting: int, *, runners: int, rows_max: int) -> int:
    """Return how many of ``waiting`` requests for one model each of ``runners`` takes."""
    return max(1, min(ceil(waiting / max(1, runners)), rows_max))


def groups(requests: Sequence[tuple[Hashable, int]], sizes: BatchSizes) -> list[list[int]]:
    """Return the indices of requests that run together, in the order of their first members.

    ``requests``: the form and the rows of each. Each is in one group.
    A group of several has at most the learned number of rows.
    """
    found: list[list[int]] = []
    open_group: dict[Hashable, tuple[list[int], int]] = {}
    if requests and requests.count(requests[0]) == len(requests):  # the usual case
        form, rows = requests[0]
        if 0 < rows * len(requests) <= sizes.rows_max(form):
            return [list(range(len(requests)))]
    for index, (form, rows) in enumerate(requests):
        rows_max = sizes.rows_max(form)
        if not 0 < rows < rows_max:
            found.append([index])
            continue
        members, held = open_group.get(form, ([], 0))
        if members and held + rows <= rows_max:
            members.append(index)
        else:
            members, held = [index], 0
            found.append(members)
        open_group[form] = (members, held + rows)
    return found
