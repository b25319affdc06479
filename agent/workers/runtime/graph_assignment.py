"""Finds where a session really computes: ONNX Runtime leaves to the CPU whatever a GPU has no kernel for."""

import re
from typing import Any, Final

from agent.wire.membership_records import Device

RECORD_ASSIGNMENT: Final = "session.record_ep_graph_assignment_info"
"""The option that a session needs for this module."""
_HEAVY: Final = re.compile(
    "MatMul|Gemm|Conv|Attention|Einsum|LSTM|GRU|RNN|TreeEnsemble|SVM|LinearClassifier|LinearRegressor|TfIdf"
)
"""In the names of the operators that take a model's time. The others take little, wherever they run."""


def find_heavy_elsewhere(session: Any, provider: str) -> list[str]:
    """Return the heavy operators that are not computed by this provider."""
    parts = (part for part in session.get_provider_graph_assignment_info() if part.ep_name != provider)
    return sorted({node.op_type for part in parts for node in part.get_nodes() if _HEAVY.search(node.op_type)})


def find_device(session: Any) -> Device:
    """Return where a session whose first provider is a GPU's does its work."""
    on_cpu: set[str] = set()
    on_gpu: set[str] = set()
    for part in session.get_provider_graph_assignment_info():
        operators = on_cpu if part.ep_name == "CPUExecutionProvider" else on_gpu
        operators.update(node.op_type for node in part.get_nodes())
    if any(map(_HEAVY.search, on_cpu)):
        return Device.SPLIT if any(map(_HEAVY.search, on_gpu)) else Device.CPU
    return Device.CPU if on_cpu and not on_gpu else Device.GPU
