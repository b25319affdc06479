"""Counts trainers that ran out of memory, informs the operator, and stops restarting them.

When memory runs out the kernel usually kills the trainer, and a restarted one needs as much. So after several
failures in a row this site leaves the job to others until it restarts or its limits change.
"""

from dataclasses import dataclass

from agent.logic.bundles.error_summary import summary_of
from agent.logic.training.trainer_messages import OutOfMemory

LOSSES_MAX = 3
"""Failures in a row; another program may have caused one or two."""
TRAINER_BYTES_LEAST = 180 << 20
"""Memory of PyTorch itself; with a small model, a trainer fails at 160 MiB and works at 200."""
EXPORT_BYTES_LEAST = 400 << 20
"""Memory for an export to ONNX; 300 MiB are too little."""
JOBS_MAX = 100
"""Jobs remembered; the oldest is dropped."""


@dataclass(slots=True)
class _Losses:
    in_a_row: int
    total: int
    last: str


class TrainerMemoryLimits:
    """Out-of-memory failures by job."""

    def __init__(self, memory_bytes: int | None) -> None:
        """``memory_bytes``: limit of a trainer; None: no limit."""
        self._memory_bytes = memory_bytes
        self._losses: dict[str, _Losses] = {}

    @property
    def _mend(self) -> str:
        if self._memory_bytes is None:
            return (
                "give this machine, or the service (MemoryMax), more memory, submit the job with a smaller"
                " batch, or set [training] enabled = false here"
            )
        return (
            f"raise [training] memory_bytes, which is {self._memory_bytes:,}: PyTorch takes"
            f" {TRAINER_BYTES_LEAST >> 20} MiB, the export of a model {EXPORT_BYTES_LEAST >> 20} MiB, data and"
            " parameters come on top"
        )

    @property
    def too_small(self) -> str:
        """Why the limit is too small for any job; empty if it is not."""
        if self._memory_bytes is None or self._memory_bytes >= TRAINER_BYTES_LEAST:
            return ""
        return (
            f"[training] memory_bytes is {self._memory_bytes >> 20} MiB, too little for any job: PyTorch alone takes"
            f" {TRAINER_BYTES_LEAST >> 20}; raise it, or set it to 0 for no limit"
        )

    def with_remedy(self, error: OutOfMemory) -> OutOfMemory:
        """Return the error with a remedy for this site's operator."""
        return OutOfMemory(error.what, why=error.why, mend=error.mend or self._mend, summary=error.summary)

    def check(self, job: str) -> None:
        """Check that the job's trainer has not failed too often.

        Raises:
            OutOfMemory: it is not started again before the site restarts.
        """
        losses = self._losses.get(job)
        if losses is not None and losses.in_a_row >= LOSSES_MAX:
            raise OutOfMemory(
                f"no trainer is started for this job until the site restarts: {losses.in_a_row} were lost",
                why=losses.last,
                mend=self._mend,
                summary="OutOfMemory: its trainers were lost",
            )

    def lost(self, job: str, error: OutOfMemory) -> None:
        """Record an out-of-memory failure."""
        known = self._losses.pop(job, _Losses(0, 0, ""))
        self._losses[job] = _Losses(known.in_a_row + 1, known.total + 1, summary_of(error))
        if len(self._losses) > JOBS_MAX:
            del self._losses[next(iter(self._losses))]

    def succeeded(self, job: str) -> None:
        """Record a success, which resets the failures in a row but not the report."""
        if job in self._losses:
            self._losses[job].in_a_row = 0

    def ended(self, job: str) -> None:
        """Forget a job that has ended."""
        self._losses.pop(job, None)

    def reports(self) -> list[str]:
        """Return a sentence for each affected job, and one if the limit is too small for any."""
        return [self.too_small] * bool(self.too_small) + [
            f"job {job}: {losses.last}, {losses.total} times"
            + ("; it is left to other sites until this one restarts" if is_given_up else "")
            + f"; {self._mend}"
            for job, losses in self._losses.items()
            if (is_given_up := losses.in_a_row >= LOSSES_MAX) or losses.total > 1
        ]
