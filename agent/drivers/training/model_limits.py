"""Derives the limits that a site's operator has not set from the site and the model, and refuses what cannot fit.

The job's code reports its model's size. That is safe, because its author could as well build so large a model, and the
site's memory and disk bound both. What is derived beyond the least limits is only lent (``CodeLimits``). The limit of
files bounds what a job can take from a private dataset, so only the operator can raise it there.

A job is refused only for what it surely needs. So no job is refused that releases up to 0.5 could run: they held a
float32 copy of all trained values beside the model.
"""

from dataclasses import replace
from typing import Final

from agent.drivers.training.code_resource_monitor import DISK_RESERVE_BYTES, CodeLimits
from agent.foundation.disk_space import format_bytes
from agent.logic.training.safetensors_header import OLDER_FILE_BYTES_MAX
from agent.logic.training.trainer_messages import AttemptFailed, ModelSize
from agent.wire.limits import BLOB_BYTES_MAX

DERIVED_LIMITS: Final = CodeLimits(derived=frozenset({"minutes", "memory_mib", "disk_mib", "update_mib"}))
"""Those of a site without ``[training.code]``."""
VALUE_BYTES: Final = 4
"""Parameters travel as float32."""
VALUES_MAX: Final = 16_000_000_000
"""The state of a job has up to three times as many values (Adam and control variates), and is one blob."""
MEMORY_SHARE: Final = 0.75
"""The rest is for the agent, the models that it serves, and the page cache."""
FILE_COPIES: Final = 4
"""Copies of the parameters in one file: a checkpoint has the model, Adam's two moments, and perhaps a master copy."""
DISK_COPIES: Final = 12
"""The first parameters, two updates, what the site keeps between rounds, and two such checkpoints."""
BYTES_PER_REQUEST_S: Final = 200 << 20
"""A model gets the least time limit for each such size, that of 50 million parameters."""
REQUEST_S_MAX: Final = 86_400.0
"""No aggregator waits longer."""
BASE_MAPPINGS: Final = 3
"""A model is allocated before it is mapped, and one may be built while another is kept."""


def at_site(limits: CodeLimits, memory_bytes: int, *, has_private_data: bool) -> CodeLimits:
    """Return the limits of a trainer that starts at a site with this much memory."""
    if has_private_data:
        limits = replace(limits, derived=limits.derived - {"update_mib"})
    if "memory_mib" not in limits.derived:
        return limits
    granted = max(limits.memory_bytes, int(MEMORY_SHARE * memory_bytes))
    return replace(limits, memory_bytes=granted, assured_memory_bytes=limits.memory_bytes)


def for_model(limits: CodeLimits, size: ModelSize, base_bytes: int, free_bytes: int, round_s: float) -> CodeLimits:
    """Return the limits of each request; ``free_bytes``: of the disk. ``round_s``: the job's ``round_seconds``."""
    one = VALUE_BYTES * max(size.shared_values, size.trained_values)
    if "minutes" in limits.derived:
        request_s = limits.request_s * max(1.0, (one + base_bytes) / BYTES_PER_REQUEST_S)
        limits = replace(limits, request_s=min(request_s, REQUEST_S_MAX) + round_s)
    if "disk_mib" in limits.derived:
        disk_bytes = min(limits.disk_bytes + DISK_COPIES * one, free_bytes - DISK_RESERVE_BYTES)
        limits = replace(limits, disk_bytes=max(limits.disk_bytes, disk_bytes), assured_disk_bytes=limits.disk_bytes)
    if "update_mib" in limits.derived:
        limits = replace(limits, update_bytes=limits.update_bytes + FILE_COPIES * one)
    return limits


def file_size_limit(limits: CodeLimits) -> int:
    """Return the limit that the kernel enforces, which is set before the model's size is known."""
    given = {"update_mib": limits.update_bytes, "disk_mib": limits.disk_bytes}
    return min((limit for setting, limit in given.items() if setting not in limits.derived), default=BLOB_BYTES_MAX)


def address_limit(limits: CodeLimits, base_bytes: int) -> int:
    """Return the private memory that a trainer may map.

    The kernel counts all of a base that is mapped privately, although its pages stay in the page cache. ``CodeWatch``
    counts only what the process really holds.
    """
    is_mapped = base_bytes > OLDER_FILE_BYTES_MAX or "memory_mib" in limits.derived
    return limits.memory_bytes + BASE_MAPPINGS * base_bytes * is_mapped


class SiteRoom:
    """What a site has for one job, and the checks that its model fits; each raises ``AttemptFailed`` if it does not."""

    def __init__(self, limits: CodeLimits, trainer_bytes: int | None) -> None:
        """``trainer_bytes``: ``training.memory_bytes``, if that is set."""
        self._limits = limits
        self._memory_bytes = min(limits.memory_bytes, trainer_bytes or limits.memory_bytes)
        if self._memory_bytes < limits.memory_bytes:
            self._memory_fix = "raise [training] memory_bytes"
        else:
            self._memory_fix = f"{'set' if 'memory_mib' in limits.derived else 'raise'} [training.code] memory_mib"

    def check_values(self, values: int) -> None:
        """Check, before the model is built, that the round's parameters fit into memory in half precision."""
        self._check_memory(f"the job's {_count(values)} parameters take", 2 * values)

    def check_training(self, size: ModelSize) -> None:
        """Check that the trained parameters and their gradients fit into the machine's memory."""
        gradient_bytes = min(size.trained_bytes, VALUE_BYTES * size.trained_values)
        what = f"{_count(size.trained_values)} trained parameters and their gradients take"
        self._check_memory(what, size.trained_bytes + gradient_bytes)

    def check_merge(self, size: ModelSize) -> None:
        """Check that the whole model fits into memory as float32."""
        what = f"publishing {_count(size.values)} parameters takes"
        self._check_memory(what, VALUE_BYTES * size.values, "leave out publish")

    def can_merge(self, size: ModelSize, free_bytes: int) -> bool:
        """Whether the whole model fits as float32 into memory, into a blob, and twice onto the disk."""
        return VALUE_BYTES * size.values <= min(self._memory_bytes, BLOB_BYTES_MAX, free_bytes // 2)

    def check_files(self, values: int, free_bytes: int) -> None:
        """Check that a file of so many parameters can be written."""
        limits, needed = self._limits, VALUE_BYTES * values
        what = f"a file of the job's {_count(values)} parameters takes {_bytes(needed)}"
        for setting, limit in (("update_mib", limits.update_bytes), ("disk_mib", limits.disk_bytes)):
            if setting not in limits.derived and needed > limit:
                raise _too_small(f"{what}, and the site allows {format_bytes(limit)}; raise [training.code] {setting}")
        if needed > min(free_bytes, max(limits.assured_disk_bytes or needed, free_bytes - DISK_RESERVE_BYTES)):
            # Not final: a site whose disk is full tries again by itself.
            what = f"{what}, and {format_bytes(free_bytes)} are free at the site; free disk space"
            raise AttemptFailed(what, summary=what, cause="site")

    def _check_memory(self, what: str, needed: int, other_fix: str = "add memory") -> None:
        if needed > self._memory_bytes:
            granted = f"the site grants {format_bytes(self._memory_bytes)}"
            raise _too_small(
                f"{what} at least {_bytes(needed)} of memory, and {granted}; {self._memory_fix}, or {other_fix}"
            )


def check_gpus(size: ModelSize, gpu_bytes: int) -> None:
    """Raise ``AttemptFailed`` if the parameters and their gradients exceed ``LoadReply.gpu_bytes``."""
    if gpu_bytes and size.training_bytes > gpu_bytes:
        raise _too_small(
            f"{_count(size.values)} parameters and the gradients of {_count(size.trained_values)} take at least"
            f" {_bytes(size.training_bytes)} of GPU memory, and the job can use {_bytes(gpu_bytes)} at the site;"
            " train an adapter, or shard the model over more processes"
        )


def check_can_travel(size: ModelSize) -> None:
    """Raise ``AttemptFailed`` if no site could exchange the model's parameters."""
    if size.shared_values > VALUES_MAX:
        what = (
            f"the job exchanges {_count(size.shared_values)} parameters, and the limit is {_count(VALUES_MAX)};"
            " name fewer in share, or train an adapter"
        )
        raise AttemptFailed(what, summary=what, cause="code")


def _too_small(what: str) -> AttemptFailed:
    error = AttemptFailed(what, summary=what, cause="site")
    error.is_final = True
    return error


def _rounded(number: int) -> float:
    """Other sites read these figures, which come from the job's code: three digits have no room for a row."""
    return float(f"{number:.3g}")


def _bytes(count: int) -> str:
    return format_bytes(_rounded(count))


def _count(values: int) -> str:
    for unit, name in ((10**9, "billion"), (10**6, "million")):
        if values >= unit:
            return f"{_rounded(values) / unit:g} {name}"
    return f"{_rounded(values):,.0f}"
