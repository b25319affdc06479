"""What the outer optimizers in ``rules`` have in common: they wrap another rule, and keep a state between rounds.

That rule's result minus the round's parameters is the *step* d. An optimizer turns it into a direction, along which the
parameters move by the job's ``outer_rate``. The momentum m is 0 at first, and b is the job's ``outer_momentum``.

Statistics (``is_statistic``) become the mean, as without an optimizer.

The state is float32 and is committed with the round's parameters. An optimizer may use only single IEEE 754 operations,
each rounded once, so that another aggregator continues with identical bits, and all sites apply a small result alike.
"""

from abc import abstractmethod
from collections.abc import Iterable

import numpy as np

from agent.foundation.errors import Malformed
from agent.wire.catalog_documents import Job
from agent.workers.aggregation.parameter_files import (
    Floats,
    Parameters,
    Stored,
    check_like,
    max_magnitude,
    name_at,
    not_finite,
)
from agent.workers.aggregation.rule import Buffers, Rule
from agent.workers.aggregation.tensor_places import StatisticPlaces

MOMENTUM = "momentum/"

State = dict[str, Floats]
"""A block of each part of the state, by the prefix of its tensors' names."""


def state_outline(like: Parameters, prefixes: Iterable[str]) -> Parameters:
    """Return the layout of a state that has each tensor of ``like`` under each prefix; the tensors take no memory."""
    nothing = np.float32(0)
    return Parameters(
        like.label,
        {
            prefix + name: np.broadcast_to(nothing, tensor.shape)
            for prefix in prefixes
            for name, tensor in like.tensors.items()
        },
    )


class OuterOptimizer(Rule):
    """Applies one round's outer step to the result of another rule."""

    def __init__(self, inner: Rule, base: Stored, before: Stored | None, after: Stored) -> None:
        """Check the previous state.

        Args:
            inner: the rule that combines the updates.
            base: the parameters at the start of the round.
            before: the state after the previous round; None in the first.
            after: receives the state after this round; writable, with the layout of ``state_outline``.

        Raises:
            Malformed: ``before`` belongs to another optimizer or other parameters.
        """
        super().__init__(inner.updates, inner.job)
        self._inner, self._base, self._before, self._after = inner, base, before, after
        self._first = sorted(self.first_state(self.job).items())  # as in the file
        self._statistics = StatisticPlaces(base)
        if before is not None:
            check_like(before, after)

    @classmethod
    def first_state(cls, job: Job) -> dict[str, np.float32]:  # noqa: ARG003 - for subclasses
        """Return the prefix of each part of the state, and its value before the first round."""
        return {MOMENTUM: np.float32(0)}

    @abstractmethod
    def direction(self, step: Floats, state: State) -> Floats:
        """Return where a block of the parameters moves, and replace the parts of ``state`` with the next round's."""

    def aggregate(self, at: slice, out: Floats, buffers: Buffers) -> None:
        """See ``Rule``.

        Control variates, which follow the parameters in the updates, stay as the inner rule made them.
        """
        self._inner.aggregate(at, out, buffers)
        mean = out[: max(0, self._base.values.size - at.start)]
        if not mean.size:
            return
        try:
            with np.errstate(over="ignore", invalid="ignore"):  # ``_move`` checks
                self._move(slice(at.start, at.start + mean.size), mean, buffers)
        except Malformed as fault:
            raise self.updates.blame(at, fault) from None

    def _move(self, at: slice, mean: Floats, buffers: Buffers) -> None:
        """Turn the mean of the values ``at`` into the round's parameters, in place."""
        base, size = self._base.values[at], self._base.values.size
        places = {
            prefix: slice(at.start + number * size, at.stop + number * size)
            for number, (prefix, _) in enumerate(self._first)
        }
        state = {prefix: self._previous(places[prefix], first) for prefix, first in self._first}
        moved = self.direction(self._inner.step(mean, base, buffers), state) * np.float32(self.job.outer_rate)
        moved += base
        # Other parts of the state may be squares, which exceed the limit of a parameter.
        is_bounded = max_magnitude(moved) < np.inf and max_magnitude(state[MOMENTUM]) < np.inf
        if not (is_bounded and all(np.isfinite(tensor).all() for tensor in state.values())):
            raise not_finite(name_at(self._base, at.start))
        for prefix, place in places.items():
            self._after.values[place] = state[prefix]
        for inside in self._statistics.within(at):
            moved[inside] = mean[inside]
        mean[:] = moved

    def _previous(self, at: slice, first: np.float32) -> Floats:
        """Return the previous state of a block."""
        if self._before is None:
            return np.full(at.stop - at.start, first, np.float32)
        kept = self._before.values[at]
        if not np.isfinite(kept).all():
            name = name_at(self._before, at.start)
            raise Malformed(f"the optimizer state of {name!r} is not finite")
        return kept
