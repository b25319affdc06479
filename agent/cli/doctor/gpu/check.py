"""Runs the steps of ``atoll doctor --gpu`` at two temporary sites, and writes the report.

Of the machine's own site, the check takes only the settings that concern the GPU, and counts the devices of its models.
So the report cannot contain that site's names, keys or data.
"""

import argparse
import json
import os
import platform
import signal
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import asdict, replace
from functools import partial
from importlib.metadata import distributions
from importlib.util import find_spec
from itertools import chain
from pathlib import Path
from typing import Any, Final

from agent import __version__
from agent.cli.doctor.findings import Finding, fine_if, not_measured
from agent.cli.doctor.gpu import engines, steps
from agent.cli.doctor.gpu.temporary_site import Sections, TemporarySite
from agent.cli.doctor.machine import machine_findings
from agent.cli.shared.config_lookup import admin_client, config_path, effective_settings
from agent.cli.shared.demo_cluster import DemoFailed
from agent.cli.shared.service_user import service_user
from agent.cli.shared.site_queries import read_status
from agent.cli.shared.text_files import create_private, unwritable
from agent.config.settings import SiteSettings
from agent.drivers.hardware.detect import read_machine
from agent.drivers.system.clock import wall
from agent.drivers.system.extras import install_advice
from agent.foundation.errors import AtollError
from agent.foundation.secret_redaction import redacted
from agent.wire.engines import ENGINES

LOG_LINES: Final = 300
"""Of each log in the report; llama-server prints about as many while it loads a model."""
_PACKAGES: Final = ("onnxruntime", "torch", "nvidia", "cuda", "tensorrt", "openvino", "numpy", "transformers", "triton")
"""How the names of the packages in the report begin. Others may be the operator's own."""
_MACHINE_CHECKS: Final = ("onnxruntime", "gpu", "sandbox")
_INTERRUPTED: Final = "not tested: the test was interrupted"

Step = Callable[[TemporarySite, TemporarySite], steps.Results]


def check_gpu(args: argparse.Namespace) -> tuple[list[Finding], Path]:
    """Return the findings, and the file of the report."""
    is_site = args.config is not None or config_path(args).exists()
    own = effective_settings(args) if is_site else SiteSettings()
    user = service_user(own, config_path(args)) if is_site and os.geteuid() == 0 else None
    path = args.report or Path(f"atoll-gpu-{wall():%Y%m%d-%H%M%S}.json")
    for number in (signal.SIGTERM, signal.SIGHUP):  # the temporary sites must not outlive the command
        signal.signal(number, lambda found, _: sys.exit(128 + found))
    with ExitStack() as stack:
        try:
            file = stack.enter_context(create_private(path))
        except OSError as error:
            raise unwritable(path, error, "name a new file with --report") from error
        stack.callback(lambda: None if file.tell() else path.unlink())
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="atoll-gpu-")))
        folder.chmod(0o711)  # the agent's user must reach its state folder
        gpu, cpu = TemporarySite("gpu", folder), TemporarySite("cpu", folder)
        for site in (gpu, cpu):
            stack.callback(site.stop)
        findings = [
            finding for finding in machine_findings(has_data=False) if finding.check.startswith(_MACHINE_CHECKS)
        ]
        try:
            findings.extend(chain(_running_site(args), _trials(gpu, cpu, own, user)))
        except (KeyboardInterrupt, SystemExit):  # the logs may say why a step takes so long
            file.write(_report([*findings, replace(not_measured(_INTERRUPTED), check="further steps")], gpu))
            raise
        file.write(_report(findings, gpu))
    return findings, path


def _trials(
    gpu: TemporarySite, cpu: TemporarySite, own: SiteSettings, user: tuple[int, int] | None
) -> Iterator[Finding]:
    program = own.serving.llama_server.find_program()
    # Each step, and why it cannot run here.
    planned: dict[str, tuple[Step, str]] = {
        "ONNX model": (steps.images, ""),
        "language model": (
            partial(steps.texts, "text", "text", ()),
            "" if find_spec("tokenizers") else "the package tokenizers is not installed",
        ),
        "GGUF model": (
            partial(steps.texts, "gguf", "text.gguf", ("--as-is",)),
            "" if program else "there is no llama-server",
        ),
        "transformers model": (
            steps.pipeline,
            "" if find_spec("torch") and find_spec("transformers") else "PyTorch or transformers is not installed",
        ),
        "training": (steps.training, _why_no_training(own)),
    }
    for engine, section in own.engines.items():
        why_not = "" if section.find_program() else f"{section.program} is not installed"
        planned[ENGINES[engine].label] = partial(engines.serve_in_engine, ENGINES[engine]), why_not
    name = "temporary sites"
    try:
        _progress(name)
        gpu.begin(_gpu_settings(own, program, steps.write_job(gpu.config.parent)), user)
        llama = {"program": program or None, "options": ("--device", "none")}
        cpu.begin({"hardware": {"profile": "generic"}, "serving": _SERVING, "serving.llama_server": llama}, user)
    except (AtollError, DemoFailed) as error:
        yield Finding(name, ok=False, evidence=str(error), mend="run `atoll doctor`; the report has the site's log")
        return
    for name, (step, why_not) in planned.items():
        if why_not:
            yield replace(not_measured(f"not tested: {why_not}"), check=name)
            continue
        _progress(name)
        try:
            for aspect, finding in step(gpu, cpu):
                yield replace(finding, check=f"{name}: {aspect}")
        except (AtollError, DemoFailed) as error:
            yield Finding(name, ok=False, evidence=str(error), mend=steps.SEND)


_SERVING: Final = {"threads": 2, "slots": 32, "queue_max_s": 60.0, "text_memory_bytes": 64 << 20}
"""A small share of the machine. Requests wait, because a GPU's first runs are slow."""


def _gpu_settings(own: SiteSettings, program: str, data: Path) -> Sections:
    # A model that is refused for want of the GPU would leave its answers untested.
    hardware = {**asdict(own.hardware), "require_gpu": None, "power_supply_w": None, "power_budget_w": None}
    return {
        "hardware": hardware,
        "serving": {**_SERVING, "workers": 2, "batch_delay_ms": 5, "gpu_memory_bytes": steps.GPU_MEMORY_MIB << 20},
        "serving.llama_server": {"program": program or None},
        "training": {"gpu": max(0, own.training.gpu), "threads": 1},
        "datasets.trial": {"path": data, "code": "signers"},
        **{f"engines.{name}": engines.choose_settings(section) for name, section in own.engines.items()},
    }


def _why_no_training(own: SiteSettings) -> str:
    if not own.training.enabled:
        return "training is switched off"
    return "" if find_spec("torch") else f"PyTorch is not installed; {install_advice('train')}"


def _running_site(args: argparse.Namespace) -> Iterator[Finding]:
    """Count the devices of its models. Only they show what the limits of the systemd unit allow."""
    with suppress(AtollError):
        models = read_status(admin_client(args)).models
        counts = Counter(model.device for model in models if model.device)
        evidence = ", ".join(f"{count} on {device}" for device, count in sorted(counts.items()))
        is_fine = not any(model.fallback for model in models)
        finding = fine_if(is_fine, evidence or "none says what computes it", "`atoll status` names the causes")
        yield replace(finding, check="models of the running site")


def _progress(name: str) -> None:
    print(f"atoll: testing the GPU: {name}", file=sys.stderr, flush=True)


def describe_machine() -> dict[str, Any]:
    """Return the versions and the GPUs, with which a report begins."""
    # If a package is installed twice, the first one on the path is imported.
    packages = reversed([distribution.metadata for distribution in distributions()])
    facts, _ = read_machine()
    return {
        "atoll": __version__,
        "python": platform.python_version(),
        "system": platform.platform(),
        "packages": {
            package["Name"]: package["Version"] for package in packages if package["Name"].lower().startswith(_PACKAGES)
        },
        "gpu": {name: fact for name, fact in facts.values.items() if name.startswith(("gpu.", "firmware.jetson"))},
    }


def _report(findings: list[Finding], gpu: TemporarySite) -> bytes:
    logs = {"agent": gpu.log.read_text(errors="replace") if gpu.log.exists() else ""}
    profile = ""
    with suppress(AtollError):
        status = gpu.status()
        profile = status.hardware.profile
        for model in status.models:
            with suppress(AtollError):  # not every model has a process of its own
                gpu.read_log(model.name)
    logs |= gpu.model_logs
    report = describe_machine() | {
        "profile": profile,
        "checks": [replace(finding, evidence=redacted(finding.evidence)).as_json() for finding in findings],
        "logs": {name: redacted(text).splitlines()[-LOG_LINES:] for name, text in logs.items()},
    }
    return json.dumps(report, indent=1).encode() + b"\n"
