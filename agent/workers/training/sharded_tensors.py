"""Reads and writes the tensors of a model that is sharded among a trainer's processes (FSDP2's ``DTensor``).

Each process holds a part of such a tensor. Only the first process ever gets a whole one, in the host's memory.

Source: PyTorch 2.13, ``torch/distributed/tensor/_api.py`` and ``torch/distributed/fsdp/_fully_shard``.
"""

import sys
from typing import TYPE_CHECKING, TypeGuard

import torch
from torch import Tensor, distributed, nn

if TYPE_CHECKING:
    from torch.distributed.tensor import DTensor


def is_sharded(tensor: object) -> "TypeGuard[DTensor]":
    """Whether it is a ``DTensor``. Importing that class takes a second, which other jobs are spared."""
    module = sys.modules.get("torch.distributed.tensor")
    return module is not None and isinstance(tensor, module.DTensor)


def has_shards(model: nn.Module) -> bool:
    """Whether the model is sharded, also while FSDP shows whole parameters in place of the shards."""
    return bool(_fsdp_modules(model)) or any(map(is_sharded, model.parameters()))


def reshard(model: nn.Module) -> None:
    """Free the whole parameters that FSDP keeps after a forward pass without a backward pass.

    They are copies: an optimizer that gets them trains nothing, and what is written to them is lost.
    """
    for module in _fsdp_modules(model):
        module.reshard()  # type: ignore[operator]


def _fsdp_modules(model: nn.Module) -> list[nn.Module]:
    fsdp = sys.modules.get("torch.distributed.fsdp")
    return [module for module in model.modules() if isinstance(module, fsdp.FSDPModule)] if fsdp else []


def exchange_device() -> torch.device:
    """Return where a tensor must be to be sent to the other processes: a group with only NCCL needs the GPU."""
    return torch.device("cpu" if "cpu:" in distributed.get_backend_config() else "cuda")


def local_values(tensor: Tensor) -> Tensor:
    """Return this process's part of a tensor, to read and write it unseen by autograd.

    A merge comes after any step of an optimizer, when the code may still need an earlier forward pass, as in a GAN.
    """
    with torch.no_grad():
        return (tensor.to_local() if is_sharded(tensor) else tensor).data


def copy_into(place: Tensor, whole: Tensor) -> None:
    """Set a tensor of a model in place. Of a sharded one, each process reads only its own part of ``whole``."""
    with torch.no_grad():
        if not is_sharded(place):
            local_values(place).copy_(whole)
        elif (region := _own_region(place)) is not None:
            place.to_local().copy_(whole[_slices(region)])
        else:
            from torch.distributed.tensor import distribute_tensor  # noqa: PLC0415 - see ``is_sharded``

            place.copy_(distribute_tensor(whole, place.device_mesh, place.placements, src_data_rank=None))


def gather(tensor: Tensor) -> Tensor | None:
    """Return the whole tensor; of a sharded one, only the first process gets it, and the others None.

    All processes must call this for the same tensors in the same order. ``DTensor.full_tensor`` would put the tensor
    on every GPU, and it crashes with gloo there.
    """
    if not is_sharded(tensor):
        return tensor
    is_first = distributed.get_rank() == 0
    with torch.no_grad():
        if (region := _own_region(tensor)) is None:
            whole: Tensor = tensor.full_tensor()
            return whole.cpu() if is_first else None
        device, own = exchange_device(), tensor.to_local()
        bounds = torch.tensor(region, dtype=torch.int64, device=device)
        if not is_first:
            distributed.send(bounds, 0)
            if own.numel():
                distributed.send(own.contiguous().to(device), 0)
            return None
        whole = torch.empty(tensor.shape, dtype=tensor.dtype)
        whole[_slices(region)].copy_(own)
        for rank in range(1, distributed.get_world_size()):
            distributed.recv(bounds, rank)
            place = whole[_slices(bounds.tolist())]
            if place.numel():
                part = torch.empty(place.shape, dtype=place.dtype, device=device)
                distributed.recv(part, rank)
                place.copy_(part)
        return whole


def as_first_says(model: nn.Module, *, is_true: bool) -> bool:
    """Return the first process's answer to a question about a sharded model, whose whole tensors only it has seen."""
    if not has_shards(model):
        return is_true
    answer = torch.tensor([int(is_true)], device=exchange_device())
    distributed.broadcast(answer, 0)
    return bool(answer.item())


def _own_region(tensor: "DTensor") -> list[list[int]] | None:
    """Return start and end of this process's part in each dimension.

    None if the part is no single block, as when FSDP shards a tensor that tensor parallelism has sharded already.
    """
    from torch.distributed.tensor import Replicate, Shard  # noqa: PLC0415 - see ``is_sharded``

    mesh = tensor.device_mesh
    is_plain = all(type(placement) in (Shard, Replicate) for placement in tensor.placements)
    if not is_plain or not tensor.dim() or mesh.size() != distributed.get_world_size():
        return None
    region = [[0, size] for size in tensor.shape]
    for axis, placement in enumerate(tensor.placements):
        if isinstance(placement, Shard):
            start, end = region[placement.dim]
            length = -(-(end - start) // mesh.size(axis))  # as ``torch.chunk``: the last parts are shorter, or empty
            first = min(end, start + length * mesh.get_local_rank(axis))
            region[placement.dim] = [first, min(end, first + length)]
    return region


def _slices(region: list[list[int]]) -> tuple[slice, ...]:
    return tuple(slice(start, end) for start, end in region)
