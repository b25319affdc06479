"""Finds what computes a model from what its workers have reported, and names it for the operator."""

from collections.abc import Sequence
from typing import Final

from agent.logic.site.site_events_and_effects import ModelReady
from agent.wire.membership_records import Device
from agent.wire.worker_messages import ModelLoaded

_ON_CPU: Final = ("CPUExecutionProvider", "python")
_NAMES: Final[dict[int, str]] = {
    Device.CPU: "cpu",
    Device.GPU: "gpu",
    Device.SPLIT: "gpu and cpu",
    Device.FALLBACK: "cpu fallback",
}


def model_ready(reports: Sequence[ModelLoaded]) -> ModelReady:
    """Return the event for the site, from the report of each worker that has the model; the latest is last."""
    last, devices = reports[-1], {*map(_device_of_worker, reports)}
    device = max(devices) if len(devices) == 1 or Device.GPU not in devices else Device.SPLIT
    causes = dict.fromkeys(cause for report in reports for cause in report.passed_over)
    fallback = "" if device is Device.GPU else "; ".join(causes)
    return ModelReady(last.key, last.providers, last.metadata, last.service_us, device, fallback, last.context_tokens)


def device_name(device: int) -> str:
    """Return the value of ``device`` in the admin API; empty if it is unknown."""
    return _NAMES.get(device, "")


def _device_of_worker(report: ModelLoaded) -> Device:
    if report.device is Device.SPLIT:
        return Device.SPLIT
    provider = report.providers[0]
    if report.device is Device.CPU or provider in _ON_CPU:
        return Device.FALLBACK if report.passed_over else Device.CPU
    return Device.GPU if provider.endswith("ExecutionProvider") else report.device
