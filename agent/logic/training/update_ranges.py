"""Cuts update files into ranges, so that several sites can compute a round's mean together."""

from agent.wire.catalog_documents import Job
from agent.wire.limits import CHUNK_BYTES


def parts_of(job: Job) -> int:
    """Return into how many parts a job's updates are cut; 1: not cut.

    Results of regions are not cut: there are few of them, and only the aggregator needs them.
    """
    return 1 if job.regions else job.ranges


def has_ranged_updates(job: Job) -> bool:
    """Whether a job's updates are quantized ranges (``quantized_range_header``), even if there is only one.

    Other quantized updates have the format that older sites know, in which values are rounded in other blocks.
    """
    return job.is_quantized and (parts_of(job) > 1 or job.has_small_results)


def cut(size: int, parts: int) -> list[range]:
    """Return the chunks of each part of a file of ``size`` bytes > 0; fewer parts if it has fewer chunks."""
    chunks = -(-size // CHUNK_BYTES)
    count = min(parts, chunks)
    return [range(chunks * n // count, chunks * (n + 1) // count) for n in range(count)]
