"""What a site has trained on in a round, and how much work that was."""

from typing import Annotated, Final, Literal

from agent.foundation.frozen_struct import Struct
from agent.wire.catalog_documents import OptionalDigest
from agent.wire.membership_records import Counter
from agent.wire.messagepack_codec import AtMost, Range, omitted

SPANS_MAX: Final = 1024
"""Spans of one site in one round. Each may be a shard that the site has to fetch."""
AMOUNT_MAX: Final = 2**40
"""A thousand times the tokens that eight of today's GPUs train a small model on in an hour."""
SECONDS_MIN: Final = 1e-6
"""No clock measures a shorter training."""

WorkUnit = Literal["samples", "tokens"]


class Span(Struct, order=True):
    """Consecutive positions in the order that one shard of a shared dataset has in one epoch.

    That order is a permutation of the shard's samples, which the trainer derives from the job, the epoch and the shard.
    """

    epoch: Annotated[int, Range(0, 2**32)]
    """The pass over the dataset, counted from 0."""
    shard: Annotated[int, Range(0, 2**32)]
    """A place in ``DatasetIndex.shards``."""
    first: Annotated[int, Range(0, 2**48)]
    count: Annotated[int, Range(1, 2**48)]

    @property
    def end(self) -> int:
        """The position after its last."""
        return self.first + self.count


Spans = Annotated[tuple[Span, ...], AtMost(SPANS_MAX)]


class Lease(Struct):
    """The samples that one site may train on in one round."""

    round: Counter
    spans: Spans
    """In the order of their use. A timed round uses only some of them."""
    ahead: Annotated[tuple[Counter, ...], AtMost(SPANS_MAX)] = ()
    """The shards that the site's next lease will probably have."""
    late_s: Annotated[float, Range(0.0, 1e12)] = 0.0
    """Time since the round's first sites got their leases."""
    void: OptionalDigest = b""
    """An update of the site for this round that cannot count, because another site has some of its samples."""
    passes: Annotated[float, Range(0.0, 1e12)] = 0.0
    """The passes over the dataset that all sites together are expected to make in this round."""
    following: Spans = ()
    """With ``Job.overlap``: the site's samples for the round after this one, which it begins early."""
    evaluates: bool = True
    """False: other sites evaluate the parameters that this round starts from."""


Seconds = Annotated[float, Range(0.0, 1e9)]


class TimeSpent(Struct):
    """What a site has done besides training, from the end of its last attempt to the end of this one.

    Together with ``Work.seconds`` that is the whole time. A site's first attempt counts from its own start.
    """

    evaluating_s: Seconds = 0.0
    parameters_s: Seconds = 0.0
    """Loading or merging the round's parameters, and writing the update."""
    data_s: Seconds = 0.0
    """Waiting for shards."""
    result_s: Seconds = 0.0
    """Waiting for the last round's result. With ``Job.overlap``, only while the site could not train on."""
    other_s: Seconds = 0.0
    """Such as starting a trainer, and attempts that have failed."""


class Work(Struct):
    """The training behind one update, or so far in a round."""

    amount: Annotated[int, Range(0, AMOUNT_MAX)]
    unit: WorkUnit
    steps: Annotated[int, Range(0, AMOUNT_MAX)]
    seconds: Seconds
    """Time spent training, without transfers and evaluation."""
    loss: float | None = None
    """The mean training loss, which must be finite; None if the code reports none."""
    spent: TimeSpent | None = omitted(None)
    """None while the round goes on, and in a sum of several sites' work."""


class WorkTotals(Struct):
    """The work of all committed rounds of a job."""

    steps: Counter = 0
    """The job's global step. Each round adds the steps of the site that has made most."""
    samples: Counter = 0
    tokens: Counter = 0
    passes: Annotated[float, Range(0.0, 2**62)] = 0.0
    """Counted samples of the job's shared dataset, in epochs."""


NO_WORK: Final = WorkTotals()


def count_samples(spans: tuple[Span, ...]) -> int:
    """Return the number of samples in the spans."""
    return sum(span.count for span in spans)


def samples_per_second(spans: tuple[Span, ...], work: Work | None) -> float:
    """Return the speed at which a site has trained on the spans; 0 if it is not known."""
    return count_samples(spans) / work.seconds if work is not None and work.seconds > SECONDS_MIN else 0.0


def first_samples(spans: tuple[Span, ...], count: int) -> tuple[Span, ...]:
    """Return the spans of the first ``count`` samples, or all if there are fewer."""
    taken = []
    for span in spans:
        if count <= 0:
            break
        taken.append(Span(span.epoch, span.shard, span.first, min(count, span.count)))
        count -= span.count
    return tuple(taken)
