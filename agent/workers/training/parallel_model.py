"""``run.parallelize``: spreads a model over the processes that a site has, so that one code works at every site.

Sources: PyTorch 2.13, ``torch.distributed.fsdp.fully_shard`` and ``torch.nn.parallel.DistributedDataParallel``.
"""

import sys
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, distributed, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from agent.drivers.system.compiler_lookup import find_missing_tools
from agent.logic.training.code_report_filter import NO_COMPILER
from agent.workers.training.sharded_tensors import has_shards, reshard
from agent.workers.training.site_permissions import PERMISSIONS
from agent.workers.training.torch_distributed_setup import connect, count_processes

_PREPARED = "_atoll_parallelized"
"""The attribute of a model with the options and the result of the first call."""


class Replicated(DistributedDataParallel):
    """Also has the model's own attributes, such as ``config``, which code finds at a site with one process."""

    def __getattr__(self, name: str) -> Any:
        """Look in the model for what the wrapper lacks."""
        try:
            return super().__getattr__(name)
        except AttributeError:
            return getattr(super().__getattr__("module"), name)


def parallelize(
    model: nn.Module,
    device: torch.device,
    *,
    shard: bool = False,
    compile: bool = False,  # noqa: A002 - PyTorch's word
    find_unused_parameters: bool = False,
) -> nn.Module:
    """Move the model to the device, and return the module to train. Later calls return the same module.

    Args:
        model: it is changed in place.
        device: this process's.
        shard: each process keeps only a part of the parameters, gradients and optimizer state (FSDP2). Otherwise each
            has a whole copy (DDP).
        compile: use ``torch.compile`` if the site allows it.
        find_unused_parameters: as for DDP, whose forward pass must otherwise use every trained parameter.

    Raises:
        ValueError: the model cannot be sharded, or an earlier call had other options.
    """
    model = model.module if isinstance(model, Replicated) else model
    options = {"shard": shard, "compile": compile, "find_unused_parameters": find_unused_parameters}
    if _PREPARED in vars(model):
        earlier, wrapper = vars(model)[_PREPARED]
        if earlier != options:
            raise ValueError(f"run.parallelize was called with {earlier} before; give it the same options each time")
        reshard(model)
        return model if wrapper is None else wrapper
    if shard:
        _refuse_scalars(model)
    is_alone = count_processes() == 1
    blocks = find_blocks(model) if shard and not is_alone else []
    if compile:
        _compile(blocks or [model])
    wrapper = None
    with torch.inference_mode(False), torch.enable_grad():  # ``evaluate`` may be the first to call
        if is_alone:
            model.to(device)
        elif shard:
            _shard(model, blocks, device)
        else:
            connect()
            wrapper = Replicated(model.to(device), find_unused_parameters=find_unused_parameters)
    vars(model)[_PREPARED] = options, wrapper  # not by ``setattr``, which would make the wrapper a submodule
    return model if wrapper is None else wrapper


def follow_parameters(optimizer: Optimizer, names: Mapping[Any, str], model: nn.Module) -> None:
    """Give an optimizer the shards that have replaced its parameters; ``names``: those of the replaced parameters.

    Raises:
        ValueError: it has a state, which fits only the whole parameters.
    """
    current = dict(model.named_parameters())
    for group in optimizer.param_groups:
        for place, earlier in enumerate(group["params"]):
            parameter = current.get(names.get(earlier, ""), earlier)
            if parameter is not earlier and optimizer.state.get(earlier):
                raise ValueError("the optimizer has a state for the unsharded model; make it after run.parallelize")
            group["params"][place] = parameter


def is_placed(model: nn.Module) -> bool:
    """Whether the job's code has spread the model over the processes, so that it must stay where it is."""
    return _PREPARED in vars(model) or has_shards(model)


def fits_whole(model: nn.Module, device: torch.device) -> bool:
    """Whether the device can evaluate the unsharded model: half of a GPU's free memory stays for the activations."""
    if device.type != "cuda":
        return True
    size = sum(tensor.nbytes for tensor in (*model.parameters(), *model.buffers()))
    return 2 * size <= torch.cuda.mem_get_info(device)[0]


def find_blocks(model: nn.Module) -> list[nn.Module]:
    """Return the parts that FSDP gathers one at a time: the layers in the model's outermost lists.

    A layer with a weight that is tied to one outside it stays with the rest of the model, since FSDP keeps a tied
    weight in one group.
    """
    uses = _count_uses(model)
    return [
        layer
        for layer in _listed_layers(model)
        if (own := _count_uses(layer)) and all(uses[parameter] == count for parameter, count in own.items())
    ]


def _listed_layers(module: nn.Module) -> Iterator[nn.Module]:
    is_list = isinstance(module, nn.ModuleList | nn.Sequential)
    for child in module.children():
        is_callable = type(child).forward is not nn.Module.forward
        if is_list and is_callable:
            yield child
        else:
            yield from _listed_layers(child)


def _count_uses(module: nn.Module) -> Counter[int]:
    return Counter(id(parameter) for _, parameter in module.named_parameters(remove_duplicate=False))


def _refuse_scalars(model: nn.Module) -> None:
    """Also with one process, so that the author learns it before a larger site does."""
    for name, parameter in model.named_parameters():
        if not parameter.dim():
            raise ValueError(
                f"the parameter {name!r} cannot be sharded, because it is a scalar; give it the shape (1,)"
            )


def _compile(modules: list[nn.Module]) -> None:
    if not PERMISSIONS.may_compile:
        sys.stderr.write(f"note: the model runs uncompiled, because {NO_COMPILER}\n")
    elif missing := find_missing_tools():
        sys.stderr.write(f"note: the model runs uncompiled, because this site lacks {', '.join(missing)}\n")
    else:
        for module in modules:
            module.compile()


def _shard(model: nn.Module, blocks: list[nn.Module], device: torch.device) -> None:
    """Shard block by block, so that the device never holds the whole model."""
    from torch.distributed.device_mesh import DeviceMesh  # noqa: PLC0415 - as the next
    from torch.distributed.fsdp import fully_shard  # noqa: PLC0415 - it takes a second, which other jobs are spared

    connect()
    assert distributed.group.WORLD is not None, "the processes are connected"
    # Not ``init_device_mesh``, which would start NCCL for GPUs also where the site forbids it.
    mesh = DeviceMesh.from_group(distributed.group.WORLD, device.type)
    for block in blocks:
        block.register_forward_hook(_copy_view)
        fully_shard(block, mesh=mesh)
    model.register_forward_hook(_copy_view)
    fully_shard(model, mesh=mesh)


def _copy_view(_module: nn.Module, _inputs: object, output: object) -> object:
    """FSDP's hook on an output that is a view is lost if the next layer works in place, and gradients with it."""
    if isinstance(output, Tensor) and output.requires_grad and output._base is not None:  # noqa: SLF001 - no other way
        return output.clone()
    return output
