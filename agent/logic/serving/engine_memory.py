"""How much of its GPUs' memory an engine is promised, and whether a model can fit a site's GPUs at all.

vLLM and SGLang take a fixed share of each GPU's total memory when they start, and fail if it is not free.
"""

import math
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from agent.foundation.memory_shortage import Shortage, find_shortage
from agent.wire.catalog_documents import GpuNeeds
from agent.wire.engines import SGLANG, VLLM
from agent.wire.worker_settings import EngineSettings

ALONE_SHARE: Final = 0.9
"""The share for a model that has a GPU to itself. A publisher who asks for this much or more gets the GPU alone too."""
OVERHEAD_BYTES: Final = 3 << 29
"""Of its share of each GPU, an engine needs this much for activations, CUDA graphs and NCCL. It is an estimate."""
CONTEXT_BYTES: Final = 1 << 29
"""An engine's CUDA context, which exists before the engine checks that its share is free."""
ADAPTER_ROOM_SHARE, ADAPTER_ROOM_BYTES = 0.2, 3 << 30
"""Adapter slots may take this share of a model's own memory, or this much if that is more. A dense model with 16 bits
keeps the default slots. In a mixture of experts, each slot has room for every expert."""
RESERVED_STATES: Final = 4
"""``GpuNeeds.bytes`` has the states of this many requests, unless the publisher allows fewer."""
VLLM_RANKS: Final = (1, 8, 16, 32, 64, 128, 256, 320, 512)
"""The values of its ``--max-lora-rank``."""
_NO_CACHE: Final = re.compile(
    "No available memory for the cache blocks|larger than the available KV cache memory|not enough GPU memory"
    "|no GPU memory for the KV cache|Not enough memory. Please try to increase"
    "|exceeds available Mamba cache blocks|Not enough GPU memory for hybrid|state cache is too small to serve"
)
"""How vLLM and SGLang say that too little is left beside the weights."""


class Promise(NamedTuple):
    """The memory of one copy of a model in an engine."""

    gpus: tuple[str, ...]
    share: float
    """Of the total memory of each."""
    is_alone: bool
    """No other model may use these GPUs."""

    def count_held_bytes(self, total_bytes: int) -> int:
        """Return how much of one of its GPUs other models do not get."""
        return total_bytes if self.is_alone else round(self.share * total_bytes) + CONTEXT_BYTES


class AdapterSlots(NamedTuple):
    """The room for adapters that an engine takes of its GPUs when it starts."""

    number: int
    rank: int


def plan_adapter_slots(settings: EngineSettings) -> AdapterSlots:
    """Return the slots of a model that takes adapters."""
    number, rank = min(settings.adapters, settings.adapters_in_batch), settings.adapter_rank_max
    if number and settings.engine == VLLM.name:
        return AdapterSlots(number, next(allowed for allowed in VLLM_RANKS if allowed >= rank))
    if number and settings.engine == SGLANG.name:
        return AdapterSlots(number + 1, rank)  # the base takes one
    return AdapterSlots(0, 0)


def limit_adapter_slots(settings: EngineSettings, needs: GpuNeeds) -> EngineSettings:
    """Return the settings with as many adapters in a batch as are in proportion to this model, but at least one."""
    slot_bytes = plan_adapter_slots(settings).rank * (needs.adapter_bytes + needs.adapter_bytes_each)
    if not slot_bytes:
        return settings
    affordable = int(max(ADAPTER_ROOM_SHARE * needs.bytes, ADAPTER_ROOM_BYTES) // slot_bytes)
    return replace(settings, adapters_in_batch=max(1, min(settings.adapters_in_batch, affordable)))


def limit_requests(requests: int, needs: GpuNeeds, promise: Promise, total_bytes: int) -> int:
    """Return how many of a site's ``requests`` a copy runs at once: vLLM does not start without a state for each.

    ``needs`` has the site's adapter slots, and ``total_bytes`` is the memory of each GPU, or 0 if that is unknown.
    """
    requests = min(requests, needs.requests or requests)
    if not (needs.request_bytes and total_bytes):
        return requests
    count = len(promise.gpus)
    spare_bytes = max(0, count * (promise.share * total_bytes - _count_bytes_each(needs, count)))
    return min(requests, RESERVED_STATES + int(spare_bytes // needs.request_bytes))


def with_adapter_slots(needs: GpuNeeds, slots: AdapterSlots) -> GpuNeeds:
    """Return the needs of the catalog for a site with these slots. The functions below take the result."""
    ranks = slots.number * slots.rank
    return replace(
        needs, adapter_bytes=ranks * needs.adapter_bytes, adapter_bytes_each=ranks * needs.adapter_bytes_each
    )


def is_out_of_gpu_memory(reason: str) -> bool:
    """Whether an engine's start has failed because its GPUs were too small."""
    return find_shortage(reason) is Shortage.GPU or _NO_CACHE.search(reason) is not None


def wants_gpus_alone(needs: GpuNeeds) -> bool:
    """Whether no other model may use the GPUs of this one."""
    return not 0 < needs.share < ALONE_SHARE


def find_share(needs: GpuNeeds, count: int, total_bytes: int, foreign_bytes: int = 0) -> float:
    """Return the share of a GPU for a model on ``count`` of them; 0 if the model does not fit.

    ``foreign_bytes``: what stays taken when all models have left. Without ``total_bytes`` everything fits.
    """
    share = needs.share or ALONE_SHARE
    if not total_bytes:
        return share
    available = math.floor(1000 * (total_bytes - foreign_bytes - CONTEXT_BYTES) / total_bytes) / 1000
    if available < share and not wants_gpus_alone(needs):
        return 0.0
    share = min(share, available)
    return share if share * total_bytes >= _count_bytes_each(needs, count) else 0.0


def why_never_fits(needs: GpuNeeds, totals: Sequence[int]) -> str:
    """Say why a model does not fit even if GPUs with this memory are empty; empty if it does."""
    sizes = Counter(totals)
    if _fits(needs, sizes):
        return ""
    mend = f"push it with a shorter context{', a larger share' if needs.share else ''} or quantized weights"
    if _fits(with_adapter_slots(needs, AdapterSlots(0, 0)), sizes):
        mend = (
            "it fits without the room for adapters, so lower adapter_rank_max or set adapters = 0"
            " in the site's settings for the engine"
        )
    wanted = " or ".join(f"{count} x {describe_bytes(_count_bytes_each(needs, count))}" for count in needs.counts[:4])
    present = " and ".join(
        f"{number} x {describe_bytes(total) if total else 'unknown memory'}" for total, number in sorted(sizes.items())
    )
    return (
        f"it needs GPUs of equal size with {wanted or 'more memory'}, and may use {needs.share or ALONE_SHARE:.0%} of"
        f" {present}; {mend}, or deploy it at sites with more GPU memory"
    )


def _fits(needs: GpuNeeds, sizes: Counter[int]) -> bool:
    return any(count <= sizes[total] and find_share(needs, count, total) for count in needs.counts for total in sizes)


def describe_bytes(size: float) -> str:
    """Return an amount of memory for a message."""
    return f"{size / 2**30:.1f} GiB"


def _count_bytes_each(needs: GpuNeeds, count: int) -> float:
    return (needs.bytes + needs.adapter_bytes) / count + needs.adapter_bytes_each + OVERHEAD_BYTES
