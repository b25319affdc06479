"""How far a site has come in its private data. It is stored in the job's folder, so a restart does not lose it."""

import hashlib
import json
from dataclasses import dataclass
from pathlib import Path

from agent.drivers.system.state_files import BY_UMASK, open_replacement

FILE = "positions.json"
POSITIONS_MAX = 64
"""Data of different lengths that a job draws from. The position in the one that was used longest ago is dropped."""


@dataclass(slots=True)
class Position:
    """A place in the endless sequence of passes over some data."""

    epoch: int = 0
    offset: int = 0
    """Samples of this pass that were drawn; batches, if the job's code makes them itself."""


class DataPositions:
    """The positions during one attempt at a round. Every attempt at that round begins at the same ones."""

    def __init__(self, folder: Path, round_: int, secret: bytes) -> None:
        """``secret``: decides the order of the samples."""
        self._path, self._round, self._secret = folder / FILE, round_, secret
        self._positions: dict[str, Position] = {}
        self.steps = 0
        """The steps that this site has made in earlier rounds."""
        try:
            stored = json.loads(self._path.read_bytes())
            start = stored["after" if stored["round"] < round_ else "before"]
            self._positions = {name: Position(*map(int, place)) for name, place in start["positions"].items()}
            self.steps = int(start["steps"])
        except (OSError, ValueError, KeyError, TypeError):
            pass  # the first round, or a crash has damaged the file: some samples then come again sooner
        self._before = self._describe(self.steps)

    def find(self, name: str) -> Position:
        """Return the position in the data of this name; the caller moves it."""
        position = self._positions[name] = self._positions.pop(name, Position())
        if len(self._positions) > POSITIONS_MAX:
            del self._positions[next(iter(self._positions))]
        return position

    def seed_for(self, epoch: int) -> int:
        """Return the seed for the order of a pass. It is the same in all rounds and processes."""
        return int.from_bytes(hashlib.sha256(b"order %d " % epoch + self._secret).digest()[:8], "big") >> 1

    def store(self, steps: int) -> None:
        """Store the positions after a round of so many steps."""
        stored = {"round": self._round, "before": self._before, "after": self._describe(self.steps + steps)}
        draft = self._path.with_name(f"{FILE}.part")
        with open_replacement(self._path, mode=BY_UMASK, is_durable=False, draft=draft) as file:
            file.write(json.dumps(stored).encode())

    def _describe(self, steps: int) -> dict[str, object]:
        positions = {name: (position.epoch, position.offset) for name, position in self._positions.items()}
        return {"steps": steps, "positions": positions}
