"""Tensors that a site keeps between the rounds of a job, in the job's folder."""

from collections.abc import Sequence
from pathlib import Path

from agent.drivers.system.state_files import BY_UMASK, open_replacement
from agent.foundation.errors import Malformed
from agent.workers.aggregation.parameter_files import Parameters, check_finite, read, write

KEPT = 2
"""Number of rounds whose tensors are kept, so that a repeated attempt starts from the same ones."""


class KeptTensors:
    """One kind of tensors, by round."""

    def __init__(self, folder: Path, kind: str) -> None:
        """``kind``: start of the files' names, without a dash."""
        self._folder, self._kind = folder, kind

    def newest(self, round_: int) -> Parameters | None:
        """Read the tensors of the last round before ``round_``."""
        kept = [number for number in self._rounds() if number < round_]
        if not kept:
            return None
        try:
            with self._path(max(kept)).open("rb") as file:
                found = read(file.fileno())
            check_finite(found)
        except Malformed:
            return None  # damaged by a crash, or of a diverged round: treated as missing
        return found

    def keep(self, round_: int, tensors: Parameters) -> None:
        """Store the tensors for later rounds.

        Files of later rounds are obsolete after a recovery and are deleted.
        """
        for number in self._rounds():
            if number > round_:
                self._path(number).unlink(missing_ok=True)
        path = self._path(round_)
        # They may be as large as the model, and a round should not wait for the disk.
        with open_replacement(path, mode=BY_UMASK, is_durable=False, draft=path.with_name(f"{path.name}.part")) as file:
            write(tensors, file)
        for number in sorted(self._rounds())[:-KEPT]:
            self._path(number).unlink(missing_ok=True)

    def _path(self, round_: int) -> Path:
        return self._folder / f"{self._kind}-{round_}"

    def _rounds(self) -> Sequence[int]:
        start = f"{self._kind}-"
        names = (path.name.removeprefix(start) for path in self._folder.glob(f"{start}*"))
        return [int(name) for name in names if name.isdigit()]
