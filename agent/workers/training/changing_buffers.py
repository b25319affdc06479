"""Warns of buffers that training changes, and that the job treats like parameters.

An outer optimizer steps beyond the sites' mean, and quantization rounds a change up or down. Either can make a variance
negative. Only a job that ``marks_buffers`` tells the aggregator which tensors are a model's own statistics: any other
must compute what release 0.5 computes.
"""

from collections.abc import Sequence

import torch
from torch import nn

from agent.logic.training.parameter_header import is_marked_buffer, is_statistic
from agent.wire.catalog_documents import Job
from agent.workers.aggregation.parameter_files import Parameters
from agent.workers.training.sharded_tensors import is_sharded
from agent.workers.training.state_dicts import floating_buffers

NAMES_SHOWN_MAX = 5
"""A deep model has such buffers in each layer."""


def warn_of_changed_buffers(job: Job, model: nn.Module, start: Parameters) -> str:
    """Return the warning for a model that was trained from ``start``; empty if there is no reason."""
    if job.outer == "none" and not job.is_quantized:
        return ""
    names: list[str] = []
    keys: set[str] = set()
    for name, buffer in floating_buffers(model).items():
        # A sharded buffer could be read only by all processes together.
        if name not in start.tensors or is_sharded(buffer) or not (affecting := _keys_affecting(job, name, start)):
            continue
        if not torch.equal(buffer.cpu().float(), torch.tensor(start.tensors[name]).to(buffer.dtype).float()):
            names.append(name)
            keys.update(affecting)
    return _describe(names, sorted(keys)) if names else ""


def _keys_affecting(job: Job, name: str, start: Parameters) -> list[str]:
    """Return the keys of the job file because of which the buffer does not simply become the sites' mean."""
    affects = {
        "outer": job.outer != "none" and not is_statistic(name, start.tensors),
        "update_bits": job.is_quantized and start.tensors[name].ndim > 1 and not is_marked_buffer(name, start.tensors),
    }
    return [key for key, is_affected in affects.items() if is_affected]


def _describe(names: Sequence[str], keys: Sequence[str]) -> str:
    listed = ", ".join(map(repr, names[:NAMES_SHOWN_MAX]))
    if len(names) > NAMES_SHOWN_MAX:
        listed += f" and {len(names) - NAMES_SHOWN_MAX} more"
    return (
        f"warning: training changes buffers that this job treats like parameters because of {' and '.join(keys)},"
        f" so a variance can become negative: {listed}. To give them the sites' mean, let train take run, or set"
        " round_steps if the code has no train. Or leave them out with share; see docs/train/your-code.md"
    )
