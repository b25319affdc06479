"""Saves the state of kept objects after each round, and gives it to the same objects of a later process.

A pause, a stop or a kill ends the process at any moment, so the state must be on the disk by then. It is that of the
last round that the site has completed: never half a step ahead, and never of a round that has diverged.
"""

import hashlib
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from agent.drivers.system.state_files import BY_UMASK, open_replacement
from agent.logic.training.trainer_messages import Rank
from agent.workers.training.checkpoints import RESULTS
from agent.workers.training.nested_tensor_files import NestedTensors, Shard, read_nested
from agent.workers.training.sharded_tensors import is_sharded, local_values

KIND: Final = "kept-"
"""Start of the files' names in the job's folder."""
SCHEDULED: Final = ("lr", "initial_lr")
NO_ROOM: Final = "the job's folder has no room for it; free disk space, or raise [training.code] disk_mib"


@dataclass(frozen=True, slots=True)
class Part:
    """A kept object, or an item of one that is a tuple, list or dict."""

    name: str
    number: int
    value: Any
    is_scheduled: bool = False
    """It is an optimizer whose learning rate follows from the job's step."""


class SavedStates:
    """The files of one process, one for each part that has ``state_dict`` and ``load_state_dict``."""

    def __init__(self, folder: Path, rank: Rank, cycle: int, device: torch.device, note: Callable[[str], None]) -> None:
        """``cycle``: of a standing job, which may begin from other parameters. ``note``: writes to the job's log."""
        self._folder, self._rank, self._device, self._note = folder, rank, device, note
        self._prefix = f"{KIND}{cycle}-{rank.processes}-"
        self._waiting: dict[tuple[str, int], Optimizer] = {}
        """Optimizers that get their state before their first step."""

    def save(self, parts: Iterable[Part], model: nn.Module, room_bytes: int) -> None:
        """Save what fits into ``room_bytes``. What cannot be saved does not fail the round."""
        if not (wanted := [part for part in parts if _has_state(part.value)]):
            return
        for path in self._folder.glob(f"{KIND}*"):
            if not path.name.startswith(self._prefix) and path.is_file():
                path.unlink(missing_ok=True)
        of_model = {_address(tensor) for tensor in model.state_dict().values() if isinstance(tensor, Tensor)}
        room_bytes -= RESULTS * sum(parameter.nbytes for parameter in model.parameters() if parameter.requires_grad)
        for part in wanted:
            if self._waiting.get((part.name, part.number)) is part.value:
                continue
            try:
                room_bytes -= self._save_part(part, of_model, room_bytes)
            except Exception as error:  # noqa: BLE001 - ``state_dict`` is the job's code
                with suppress(OSError):
                    self._path(part, self._rank.number).unlink()
                self._note(f"warning: a pause or restart will reset {part.name!r} of run.keep: {error}")

    def _save_part(self, part: Part, of_model: set[int], room_bytes: int) -> int:
        """Return the room that all processes need for it."""
        is_common = _is_same_in_all_processes(part.value)
        if (is_common and self._rank.number) or not (state := _own_state(part, of_model)):
            return 0
        content, is_optimizer = NestedTensors(state), isinstance(part.value, Optimizer)
        has_model = any(tensor.numel() and _address(tensor) in of_model for tensor in content.tensors)
        if not is_optimizer and (content.has_shards or has_model):
            raise TypeError("its state has shards, or tensors of the model")
        path, copies = self._path(part, self._rank.number), 1 if is_common else self._rank.processes
        freed = path.stat().st_size if path.exists() else 0
        if copies * content.size > room_bytes:
            path.unlink(missing_ok=True)
        if copies * (content.size - freed) > room_bytes:
            raise OSError(NO_ROOM)
        # A round should not wait for the disk. A file that a crash of the machine has cut short is not used.
        with open_replacement(path, mode=BY_UMASK, is_durable=False, draft=path.with_name(f"{path.name}.part")) as file:
            content.write(file)
        return copies * (content.size - freed)

    def restore(self, part: Part) -> None:
        """Give an object that was just made its saved state, if it has one."""
        value = part.value
        if isinstance(value, Optimizer) and self._rank.processes > 1:
            self._restore_once_placed(part)
        elif isinstance(value, Optimizer):
            self._load(part, 0, lambda saved: _load_optimizer(value, saved, saved["param_groups"]))
        elif _has_state(value):
            self._load(part, self._rank.number, lambda saved: _load_object(value, saved))

    def _restore_once_placed(self, part: Part) -> None:
        """The code may still shard the parameters or move them to a GPU, but it may read the settings at once."""
        optimizer: Optimizer = part.value
        key = part.name, part.number

        def load_settings(saved: dict[str, Any]) -> None:
            _load_optimizer(optimizer, saved | {"state": {}}, saved["param_groups"])
            self._waiting[key] = optimizer
            optimizer.register_step_pre_hook(load_state)

        def load_state(*_: object) -> None:
            if self._waiting.get(key) is not optimizer:
                return
            del self._waiting[key]
            rank = 0 if _is_same_in_all_processes(part.value) else self._rank.number
            self._load(part, rank, lambda saved: _load_optimizer(part.value, saved, [{}] * len(saved["param_groups"])))

        self._load(part, 0, load_settings)

    def _load(self, part: Part, rank: int, load: Callable[[Any], None]) -> None:
        if not (path := self._path(part, rank)).exists():
            return
        try:
            with path.open("rb") as file:
                load(read_nested(file, self._device))
        except Exception as error:  # noqa: BLE001 - ``load_state_dict`` is the job's code
            self._note(f"warning: the saved state of {part.name!r} of run.keep cannot be used: {error}")

    def _path(self, part: Part, rank: int) -> Path:
        digest = hashlib.sha256(repr((part.name, part.number)).encode()).hexdigest()
        return self._folder / f"{self._prefix}{rank}-{digest[:16]}"


def _has_state(value: object) -> bool:
    return hasattr(value, "state_dict") and hasattr(value, "load_state_dict")


def _parameters(optimizer: Optimizer) -> list[Any]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _is_same_in_all_processes(value: object) -> bool:
    """Their optimizers get the same gradients, so one copy is enough unless each has its own shards."""
    return isinstance(value, Optimizer) and not any(map(is_sharded, _parameters(value)))


def _address(tensor: Tensor) -> int:
    return local_values(tensor).untyped_storage().data_ptr()


def _own_state(part: Part, of_model: set[int]) -> Any:
    """Leave out what the next round brings: the values of a wrapped model, and a scheduled learning rate."""
    state = part.value.state_dict()
    if isinstance(part.value, nn.Module):
        tensors = {name: tensor for name, tensor in state.items() if isinstance(tensor, Tensor)}
        return {name: tensor for name, tensor in tensors.items() if _address(tensor) not in of_model}
    if part.is_scheduled:
        groups = [{key: group[key] for key in group if key not in SCHEDULED} for group in state["param_groups"]]
        return state | {"param_groups": groups}
    return state


def _load_object(value: Any, saved: Any) -> None:
    if isinstance(value, nn.Module):
        value.load_state_dict(saved, strict=False)
        return
    value.load_state_dict(saved)
    if isinstance(value, LRScheduler):  # making it has put the first rate in place of the optimizer's saved one
        for group, rate in zip(value.optimizer.param_groups, value.get_last_lr(), strict=True):
            group["lr"] = group["lr"].fill_(rate) if isinstance(group["lr"], Tensor) else rate


def _load_optimizer(optimizer: Optimizer, saved: dict[str, Any], settings: list[dict[str, Any]]) -> None:
    """``settings``: for each group, those that replace the present ones."""
    parameters = _parameters(optimizer)
    state = {
        number: {key: _like(parameters[number], value) for key, value in of_parameter.items()}
        if isinstance(number, int)
        else of_parameter
        for number, of_parameter in saved["state"].items()
    }
    groups = zip(optimizer.param_groups, settings, saved["param_groups"], strict=True)
    merged = [present | changes | {"params": stored["params"]} for present, changes, stored in groups]
    optimizer.load_state_dict(saved | {"state": state, "param_groups": merged})


def _like(parameter: Any, value: object) -> object:
    """Return a shard as a part of a tensor that is sharded as the parameter is."""
    if not isinstance(value, Shard):
        return value
    if not is_sharded(parameter) or local_values(parameter).shape != value.values.shape:
        raise ValueError("its shards are not those of the parameters")
    return type(parameter).from_local(
        value.values, parameter.device_mesh, parameter.placements, shape=parameter.shape, stride=parameter.stride()
    )
