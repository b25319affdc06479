"""An attempt at a round that begins before the last round's result is there (``Job.overlap``).

It pauses between two steps, when the control process calls it or when it has used its share of the round. The control
process then brings the result or drops the attempt (``agent.drivers.training.early_attempts``).
"""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from torch.optim.optimizer import register_optimizer_step_post_hook

from agent.logic.training.trainer_messages import Rank
from agent.workers.training.process_group import is_true_at_any_rank


class Dropped(BaseException):
    """The early attempt is not needed. This is no ``Exception``, so that it passes the job's own handlers."""


class EarlyAttempt:
    """Decides when the attempt pauses. All processes must make the same calls."""

    def __init__(self, share_max: float, last_round_s: float, rank: Rank, call: int, pause: Callable[[], None]) -> None:
        """``share_max``: of the round, after which it waits. ``last_round_s``: how long the last round has trained.

        ``call``: a pipe, whose other end the control process closes. ``pause`` returns when the model has the result,
        or raises ``Dropped``.
        """
        self._share_max, self._last_round_s, self._rank = share_max, last_round_s, rank
        self._call, self._pause = call, pause
        os.set_blocking(call, False)
        self._began_at = time.monotonic()
        self._has_paused = False
        self._error: BaseException | None = None
        """Why the pause has not brought the result. The job's code may catch that, but must not train on."""
        self.paused_s = 0.0
        """The time of the wait and of the merge, which is no training."""
        self.has_stepped = False

    @property
    def lacks_result(self) -> bool:
        """Whether the model is still without the last round's result."""
        return not self._has_paused

    def between_steps(self, share: float | None) -> float:
        """Pause if it is time; return for how many seconds. ``share``: of the round; None if that is not known."""
        self.has_stepped = True
        if self._has_paused:
            self.finish()
            return 0.0
        if share is None:
            is_used = time.monotonic() - self._began_at >= self._share_max * self._last_round_s
        else:
            is_used = share >= self._share_max
        if is_true_at_any_rank(self._rank, is_true=is_used or self._is_called()):
            self.finish()
        return self.paused_s

    @contextmanager
    def following_optimizers(self) -> Iterator[None]:
        """For code without ``run``: take each step of an optimizer in this block for a step of the round."""

        def after_step(*_: object) -> None:
            self.between_steps(None)

        with register_optimizer_step_post_hook(after_step):
            yield

    def finish(self) -> None:
        """Return when the model has the result.

        Raises:
            Dropped: it will get none.
        """
        if self._error is not None:
            raise self._error
        if self._has_paused:
            return
        self._has_paused, paused_at = True, time.monotonic()
        try:
            self._pause()
        except BaseException as error:
            self._error = error
            raise
        self.paused_s = time.monotonic() - paused_at

    def _is_called(self) -> bool:
        try:
            return not os.read(self._call, 1)
        except BlockingIOError:
            return False
