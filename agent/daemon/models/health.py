"""The findings about the gateway, the workers, rollouts, and models that are not served."""

import json
from collections.abc import Iterator, Mapping
from dataclasses import replace

from agent.daemon.core.findings import Audience, Finding, for_each, problem_if
from agent.daemon.core.site_names import NAMED_MAX, name_some
from agent.daemon.models.worker_plan import WorkerPlan
from agent.daemon.models.workers import Workers
from agent.drivers.processes.child_process import ChildProcess
from agent.logic.catalog.catalog import Catalog
from agent.logic.catalog.rollout import FAILED_HERE
from agent.logic.site.site import Site
from agent.wire.catalog_documents import ModelVersion
from agent.wire.gateway_control_messages import model_key
from agent.wire.membership_records import Stage
from agent.wire.worker_settings import EVERY_MODEL


def process_check(code: str, child: ChildProcess, now: float) -> Finding:
    """Whether the gateway or a model worker runs steadily."""
    unsteady, name = child.unsteady(now), child.name.replace("-", " ")
    severity = problem_if(unsteady or child.state != "running")
    return Finding(code, severity, unsteady or child.state, "see the journal", readers=~Audience.STATUS, title=name)


def worker_checks(workers: Workers, now: float) -> Iterator[Finding]:
    """Whether the workers run, are confined, and run their models as intended."""
    for worker in workers.shared.workers:
        found = process_check("model-worker", worker.child, now)
        if worker.child.state != "running":
            found = replace(
                found, readers=Audience.ALL, reasons=[f"{found.name}: {worker.child.state}"], needs_ready=True
            )
        yield found
    sandbox, remedy = workers.shared.sandbox, "use a kernel with Landlock (5.13 or later) and seccomp"
    reasons = [f"the model worker is not confined: {sandbox}"]
    if sandbox:
        yield Finding("sandbox", problem_if("none" in sandbox), sandbox, remedy, reasons=reasons, needs_ready=True)
    else:
        yield Finding("sandbox", "not_measured", "no model worker has reported yet")
    if "mount namespace:" in sandbox:  # the doctor's own trial runs outside the service, where it may succeed
        remedy = "allow the service user namespaces; under systemd, with the drop-in without-landlock.conf"
        evidence = "the workers are not confined to files, so Python models and jobs with their own code are refused"
        yield Finding("sandbox-files", "advice", evidence, remedy, readers=Audience.DOCTOR)
    remedy = "its log says why: atoll model logs"
    yield from for_each("code-of-models", "problem", workers.crash_loops(now), remedy, needs_ready=True)
    remedy = "atoll doctor --gpu at this site tests its GPU; docs/operate/gpus.md explains the causes"
    yield from for_each("fallback", "advice", workers.fallbacks(), remedy, needs_ready=True)
    broken = [f"GPU {gpu} does not work, so models use the others" for gpu in workers.placer.ledger.broken_gpus()]
    yield from for_each("gpu-faults", "advice", broken + workers.set_apart(), remedy, needs_ready=True)
    remedy = (
        "repair that server or its address in [upstreams], then ask the model; for llama-server see atoll model logs"
    )
    yield from for_each("model-servers", "advice", workers.waiting() + workers.servers_down(), remedy, needs_ready=True)


def unknown_model_checks(plan: WorkerPlan, catalog: Catalog) -> list[Finding]:
    """Whether the GPU settings name only published models: an entry with a misspelt name has no effect."""
    named = [("serving.model_gpus", name) for name in plan.pinned_gpus]
    options = json.loads(plan.onnx.device.provider_options)
    named += [("hardware.provider_options", name) for name in options if name != EVERY_MODEL]
    known = {version.name for version in catalog.of_kind(ModelVersion)} if named else set()
    unknown = [f"{setting} names the unknown model {name}" for setting, name in named if name not in known]
    remedy = "publish the model, or correct its name and restart the agent"
    return for_each("gpu-settings", "advice", unknown, remedy, readers=~Audience.ALERTS)


def check_sites_of_models(site: Site) -> Iterator[Finding]:
    """Name the models that nobody serves, and whose sites cannot say so. Those sites have their own alerts."""
    deployed, sentences = site.versions.deployed(), []
    for key, version in site.versions.in_use().items():
        is_served = key in site.site_blobs.index.ready or key in site.site_models.items
        if is_served or deployed.get(version.name) != version.version:
            continue
        if absent := site.site_blobs.file_places.list_absent_sites(version):
            names = name_some(site, absent)
            sentences.append(f"{version.name}:{version.version} is deployed only to sites that are off: {names}")
    if sentences:
        remedy = "start or recover those sites, or deploy the model to another one; atoll model status has its copies"
        more = [f"so are {len(sentences) - NAMED_MAX} more"] if len(sentences) > NAMED_MAX else []
        yield Finding(
            "sites-of-models", "problem", "; ".join([*sentences[:NAMED_MAX], *more]), remedy, "cluster", Audience.DOCTOR
        )


def rollout_checks(site: Site) -> Iterator[Finding]:
    """Every site shows a rollout that was taken back, but only a site where it failed sends an alert."""
    reasons = site.site_blobs.rollouts.rollback_reasons
    remedy = "publish a better version, or try again: atoll rollout resume MODEL --again"
    alone = reasons((Stage.ALONE,))
    for finding in for_each("rollout", "advice", reasons(), remedy, readers=~Audience.ALERTS):
        yield (
            finding
            if finding.evidence in alone
            else replace(finding, fleet_problem=finding.evidence.partition(": ")[0])
        )
    remedy = "atoll rollout status says more; publish a better version"
    yield from for_each("rollout", "problem", reasons(FAILED_HERE), remedy, readers=Audience.ALERTS)


def refused_models(site: Site, troubles: Mapping[str, str]) -> list[Finding]:
    """Return an alert for each of ``troubles``, by ``name:version``, unless the alert about its rollout covers it.

    If several sites refuse a model, the first of them sends the alert.
    """
    failed = {part.version for part in site.site_blobs.rollouts.parts.values() if part.state.stage in FAILED_HERE}
    before = {
        key
        for member in site.swim.members().values()
        if member.state == "alive" and member.site < site.me
        for key in member.refused
    }
    return [
        Finding(
            "model",
            "problem",
            f"the model {name} is not served here: {why}",
            "atoll model list",
            "elsewhere" if before and model_key(*name.split(":", 1)) in before else "models",
            Audience.ALERTS,
            alert_key=f"model {name}",
        )
        for name, why in troubles.items()
        if name not in failed
    ]
