"""Checkpoints of local training: a round whose trainer was killed goes on where it was, with the same result.

A checkpoint belongs to one round and its parameters: its name has the digest of all that the training starts from. So
one of another round, or of other parameters, is never used; it is deleted when the next training begins.
"""

import hashlib
import shutil
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file
from torch import Tensor, nn

from agent.drivers.system.state_files import move_into_place
from agent.foundation.errors import Unreachable
from agent.logic.bundles.code_bundle import CHECKPOINT
from agent.logic.training.lost_peers import is_lost_peer
from agent.workers.training.seeding import random_state, restore_random_state
from agent.workers.training.state_dicts import frozen_names

KIND: Final = f"{CHECKPOINT}-"
"""Start of the files' names in the job's folder."""
EVERY_S: Final = 60.0
"""Shortest time between two checkpoints. Most rounds are over before the first."""
RESULTS: Final = 4
"""Disk space for this many checkpoints is reserved for the update and for the tensors that are kept for the next round.
"""


def path_for(folder: Path, *start: object) -> Path:
    """Return the path of an attempt's checkpoint, and delete those of all other attempts.

    ``start`` names all that the attempt starts from.
    """
    digest = hashlib.sha256(repr(start).encode()).hexdigest()
    place = folder / f"{KIND}{digest[:32]}"
    remove(path for path in folder.glob(f"{KIND}*") if not path.name.startswith(place.name))
    return place


def remove(files: Iterable[Path]) -> None:
    """Delete files, or folders that a job's own code has made instead."""
    for file in files:
        if file.is_dir():
            shutil.rmtree(file, ignore_errors=True)
        else:
            file.unlink(missing_ok=True)


@contextmanager
def removed_after(place: Path) -> Iterator[None]:
    """Delete the checkpoint after training, also after an error, which it may have caused.

    It stays if the agent has ended this process's work, or another rank is gone: later the same round may go on.
    """
    try:
        yield
    except Unreachable:
        raise
    except BaseException as error:
        if not is_lost_peer(str(error)):
            remove(place.parent.glob(f"{place.name}*"))
        raise
    remove(place.parent.glob(f"{place.name}*"))


class Checkpoints:
    """Writes and restores the checkpoints of the default training loop."""

    def __init__(self, place: Path, model: nn.Module, room_bytes: int) -> None:
        """``room_bytes``: how much may be written until the round is over."""
        frozen = frozen_names(model)
        self._state = {name: tensor for name, tensor in model.state_dict().items() if name not in frozen}
        size = sum(tensor.nbytes for tensor in self._state.values()) + 1
        self._left = room_bytes // size - RESULTS
        """How many may still be written."""
        self._place = place
        self._unfinished = place.with_name(f"{place.name}.part")
        self._began_at = time.monotonic()
        self._due_at = self._began_at + EVERY_S
        self._first = 0

    def restore(self) -> tuple[int, int]:
        """Set the model and the random numbers back to the last checkpoint.

        Returns:
            The number of batches and of steps that are done; 0 if there is no checkpoint.
        """
        try:
            with safe_open(self._place, "pt") as file:
                about = file.metadata()
                tensors = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118 - it is no mapping
            done, steps = int(about["done"]), int(about["steps"])
        except (OSError, SafetensorError, KeyError, ValueError):
            return 0, 0  # there is none, or it is damaged
        if _outline(tensors) != _outline(self._state):
            return 0, 0
        with torch.no_grad():
            for name, tensor in tensors.items():
                self._state[name].copy_(tensor)
        restore_random_state(about["random"])
        self._first = done
        return done, steps

    def save_if_due(self, done: int, steps: int, batches: int) -> None:
        """Write a checkpoint if one is due. ``done`` of all ``batches`` are done, and have taken ``steps`` steps."""
        now = time.monotonic()
        if now < self._due_at or self._left <= 0:
            return
        self._left -= 1
        try:
            self._write({"done": str(done), "steps": str(steps), "random": random_state()})
        except (OSError, SafetensorError, MemoryError, RuntimeError):
            # The disk is full, files may not be so large, or PyTorch has no memory for the copies.
            self._left = 0
            remove([self._unfinished])
        rest_s = (now - self._began_at) / (done - self._first) * (batches - done)
        self._due_at = time.monotonic() + max(EVERY_S, rest_s / (self._left + 1))

    def _write(self, about: dict[str, str]) -> None:
        # Copies, because tensors of a model may share their memory, or be in another order (channels_last).
        copies = {
            name: tensor.cpu().clone(memory_format=torch.contiguous_format) for name, tensor in self._state.items()
        }
        save_file(copies, self._unfinished, about)
        move_into_place(self._unfinished, self._place)


def _outline(tensors: dict[str, Tensor]) -> dict[str, tuple[torch.dtype, torch.Size]]:
    return {name: (tensor.dtype, tensor.shape) for name, tensor in tensors.items()}
