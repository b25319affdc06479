"""What a site is to train in one round, and the check of what its trainer reports about that."""

from dataclasses import replace
from math import isfinite
from typing import Final

from agent.foundation.frozen_struct import Struct
from agent.logic.training.trainer_messages import AttemptFailed, TrainRequest
from agent.wire.training_work import Span, Work, count_samples, first_samples

TRAINED_SHARE_MIN: Final = 0.25
"""A site that has waited for its shards still trains for this share of a timed round, so that it has an update."""
NO_SAMPLES: Final = "the job's train has used none of the round's samples"
OTHER_SAMPLES: Final = "the trainer reports other samples than it was given"


class RoundAssignment(Struct):
    """The fields of the same names in ``TrainRequest``."""

    spans: tuple[Span, ...] = ()
    step: int = 0
    seconds: float = 0.0
    quota: int = 0
    rounds: int = 0
    passes: int = 0
    passes_done: float = 0.0
    passes_planned: float = 0.0
    evaluates: bool = True

    def added_to(self, request: TrainRequest, waited_s: float) -> TrainRequest:
        """Return the complete request. A wait for shards shortens a timed round, so that other sites need not wait."""
        seconds = max(self.seconds - waited_s, self.seconds * TRAINED_SHARE_MIN)
        return replace(
            request,
            spans=self.spans,
            step=self.step,
            seconds=seconds,
            quota=self.quota,
            rounds=self.rounds,
            passes=self.passes,
            passes_done=self.passes_done,
            passes_planned=self.passes_planned,
            evaluates=self.evaluates,
        )

    def check_used(self, used: tuple[Span, ...]) -> None:
        """Check the samples that a trainer claims to have used; its process also runs the job's own code.

        Raises:
            AttemptFailed: they are not the first of ``spans``, or there are none although it was given some.
        """
        if self.spans and not used:
            raise AttemptFailed(NO_SAMPLES, mend="loop over run.batches(data)", summary=NO_SAMPLES, cause="code")
        if used != first_samples(self.spans, count_samples(used)):
            raise AttemptFailed(OTHER_SAMPLES, summary=OTHER_SAMPLES, cause="code")


NO_ASSIGNMENT: Final = RoundAssignment()
"""The site trains on its own data for the job's ``epochs``."""


def early_request(last: TrainRequest, work: Work | None, spans: tuple[Span, ...], quota: int) -> TrainRequest:
    """Return the request that begins the round after ``last`` early, as far as the site can foresee that round."""
    return replace(
        last,
        round=last.round + 1,
        whole_round=last.whole_round and last.whole_round + 1,
        file=update_file(last.round + 1),
        start=f"after {last.start}",
        spans=spans,
        quota=quota,
        step=last.step and last.step + (work.steps if work else 0),  # without the job's step, the trainer counts
        seconds=0.0,  # the job's whole ``round_seconds``
        passes_done=last.passes_done + last.passes_planned,
        is_early=True,
    )


def update_file(round_: int) -> str:
    """Return the name of a round's update in the trainer's folder."""
    return f"update-{round_}.safetensors"


def checked_work(work: Work | None) -> Work | None:
    """Return a trainer's report without a loss that is not finite, which no mean may include."""
    if work is not None and work.loss is not None and not isfinite(work.loss):
        return replace(work, loss=None)
    return work
