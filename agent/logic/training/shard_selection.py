"""Which shards and samples of a shared dataset a job's trainer reads, and under which names it finds them.

A trainer may read one folder. It has the dataset's index, the shards for validation, and during a round those that the
site is to train on.
"""

from collections.abc import Iterable
from typing import Final

from agent.logic.datasets.index import DatasetIndex
from agent.logic.training.trainer_messages import LocalData
from agent.wire.catalog_documents import Job
from agent.wire.training_work import Span

INDEX_FILE: Final = "index"
VALIDATION_SHARDS_MAX: Final = 4
"""Every site fetches them. A single one could hold only one of the dataset's sources."""
VALIDATION_SAMPLES_MIN: Final = 128
"""With fewer, the metrics of two rounds would differ mostly by chance."""
VALIDATION_SAMPLES_MAX: Final = 4096
"""They stay in the trainer's memory."""
STEPS_PER_VALIDATION_BATCH: Final = 5
"""A batch is evaluated in a third of the time of a step, so the evaluation adds about 7 % to a round."""
VALIDATION_BATCHES_OF_TIMED_ROUND: Final = 16
"""The steps of such a round differ between sites, which must all evaluate the same samples."""


def shard_file(place: int) -> str:
    """Return the name of a shard's file in the trainer's folder."""
    return f"shard-{place}"


def shared_data_of(job: Job) -> LocalData:
    """Return a job's shared dataset; the trainers add its path. Jobs with the same ``seed`` shuffle alike."""
    return LocalData("", shuffle_key=f"seed {job.seed}" if job.seed or job.has_seed_zero else f"job {job.id}")


def shards_of(spans: Iterable[Span]) -> tuple[int, ...]:
    """Return the places of the spans' shards, each once, in the order of their first use."""
    return tuple(dict.fromkeys(span.shard for span in spans))


def validation_shards(index: DatasetIndex) -> tuple[int, ...]:
    """Return the places of the shards that jobs are evaluated on."""
    places = index.places("val")
    return tuple(places[at] for at in _spread(len(places), VALIDATION_SHARDS_MAX))


def validation_positions(index: DatasetIndex, job: Job) -> dict[int, list[int]]:
    """Return the positions of the samples that the job is evaluated on, by shard.

    They are the same in every round and at every site. They are spread evenly, because the samples may be sorted.
    """
    batches = job.round_steps // STEPS_PER_VALIDATION_BATCH if job.round_steps else VALIDATION_BATCHES_OF_TIMED_ROUND
    wanted = min(max(batches * job.batch, VALIDATION_SAMPLES_MIN), VALIDATION_SAMPLES_MAX)
    sizes = {place: index.shards[place].samples for place in validation_shards(index)}
    chosen, positions, first = _spread(sum(sizes.values()), wanted), {}, 0
    for place, size in sizes.items():
        if inside := [number - first for number in chosen if first <= number < first + size]:
            positions[place] = inside
        first += size
    return positions


def _spread(count: int, wanted: int) -> list[int]:
    """Return at most ``wanted`` numbers below ``count``, at equal distances."""
    wanted = min(count, wanted)
    return [at * count // wanted for at in range(wanted)]
