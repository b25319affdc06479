"""Warns of buffers that training changes, and that the job treats like parameters.

An outer optimizer steps beyond the sites' mean, and quantization rounds a change up or down. Either can make a variance
negative. The aggregator sees only names and shapes, so it cannot tell a model's own statistics from its parameters.
"""

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from agent.logic.training.update_ranges import has_ranged_updates
from agent.wire.catalog_documents import Job
from agent.workers.aggregation.parameter_files import STATISTICS, Parameters
from agent.workers.training.sharded_tensors import is_sharded
from agent.workers.training.state_dicts import floating_buffers

NAMES_SHOWN_MAX = 5
"""A deep model has such buffers in each layer."""


def warn_of_changed_buffers(job: Job, model: nn.Module, start: Parameters) -> str:
    """Return the warning for a model that was trained from ``start``; empty if there is no reason."""
    if job.outer == "none" and not job.is_quantized and not job.has_small_results:
        return ""
    names: list[str] = []
    keys: set[str] = set()
    for name, buffer in floating_buffers(model).items():
        # A sharded buffer could be read only by all processes together.
        if name not in start.tensors or is_sharded(buffer) or not (affecting := _keys_affecting(job, name, buffer)):
            continue
        if not torch.equal(buffer.cpu().float(), torch.tensor(start.tensors[name]).to(buffer.dtype).float()):
            names.append(name)
            keys.update(affecting)
    return _describe(names, sorted(keys)) if names else ""


def _keys_affecting(job: Job, name: str, buffer: Tensor) -> list[str]:
    """Return the keys of the job file because of which the buffer does not simply become the sites' mean."""
    is_recognized = name.rpartition(".")[2] in STATISTICS
    affects = {
        "outer": job.outer != "none" and not is_recognized,
        "result_bits": job.has_small_results and buffer.dim() > 1 and not is_recognized,
        "update_bits": job.is_quantized and buffer.dim() > 1 and not (is_recognized and has_ranged_updates(job)),
    }
    return [key for key, is_affected in affects.items() if is_affected]


def _describe(names: Sequence[str], keys: Sequence[str]) -> str:
    listed = ", ".join(map(repr, names[:NAMES_SHOWN_MAX]))
    if len(names) > NAMES_SHOWN_MAX:
        listed += f" and {len(names) - NAMES_SHOWN_MAX} more"
    shape = " and give it one dimension" if "update_bits" in keys else ""
    return (
        f"warning: training changes buffers that this job treats like parameters because of {' and '.join(keys)},"
        f" so a variance can become negative: {listed}. Name such a buffer running_mean or running_var{shape},"
        " or leave it out with share; see docs/train/your-code.md"
    )
