"""Finds the contract of the version that a job's model is to replace, for ``atoll job submit`` and ``job try``."""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from typing import Any, Final

import orjson
from aiohttp import web

from agent.daemon.api.json_bodies import answer, read_object
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.site_names import name_some
from agent.daemon.models.served_metadata import list_callers
from agent.drivers.processes.gateway_client import GatewayClient
from agent.drivers.training.job_files import parse_job_file
from agent.foundation.errors import AtollError
from agent.logic.federation.job_spec import JobSpec
from agent.logic.serving.inheritance.probing import PATTERNS, Probe
from agent.logic.serving.json_with_nan import read_json
from agent.logic.serving.model_signature import signature_of_metadata
from agent.logic.serving.plain_output_conversion import JSON
from agent.wire.answers.jobs import ServedContract
from agent.wire.capability_levels import Capability, supports
from agent.wire.catalog_documents import CONTRACT_BYTES_MAX, Deployment
from agent.wire.internal.calls import Caller

WITHIN_S: Final = 25.0
"""Less than a command waits for the agent."""


async def answer_contract(core: Core, request: web.Request) -> web.Response:
    """Take a job file as JSON."""
    spec = parse_job_file(dict(await read_object(request)))
    return answer(await _served(core, spec))


async def _served(core: Core, spec: JobSpec) -> ServedContract:
    site = core.site
    dataset = core.settings.datasets.get(spec.dataset)
    deployments = [known for known in site.catalog.of_kind(Deployment) if known.model == spec.publish]
    is_compared = any(known.is_active and known.rollout and known.rollout.better_on for known in deployments)
    is_collected = dataset is not None and dataset.collect == spec.publish
    if not (is_compared or is_collected):
        return ServedContract()
    members = [member for member in site.swim.members().values() if member.state == "alive"]
    # The requests are made up, so any site may answer them if this one cannot.
    callers = list_callers(core, "learning", spec.publish)
    with closing(GatewayClient(core.settings.calls_socket)) as client:
        if not any(known.is_active for known in deployments):  # the job may be the first to publish this model
            try:
                await client.metadata(spec.publish, callers[1])
            except AtollError:
                return ServedContract()
        found = await find_contract(client, spec.publish, callers, spec.classes)
    older = [member.site for member in members if not supports(member.record, Capability.CONTRACTS)]
    found.target = dataset.label_column if dataset else ""
    found.has_older_sites = bool(older)
    found.older_sites = name_some(site, older)
    return found


async def find_contract(
    client: GatewayClient, model: str, callers: Sequence[Caller], classes: Mapping[str, Sequence[str]]
) -> ServedContract:
    """Ask the served version. This fills in only ``metadata``, ``contract`` and ``problem``."""
    found = ServedContract()
    answers = list[Any]()
    refusal = ""
    try:
        async with asyncio.timeout(WITHIN_S):
            metadata = await _metadata(client, model, callers)
            found.metadata, signature = metadata.decode(), signature_of_metadata(metadata)
            probe = Probe(signature, classes)
            for caller in callers:
                answers, refusal = await _answers(client, f"{model}:{signature.version}", caller, probe)
                if answers:
                    break
    except TimeoutError:
        found.problem = "it does not respond in time; submit the job when `atoll model list` shows it ready"
        return found
    except AtollError as error:
        found.problem = str(error)
        return found
    if len((contract := probe.contract(answers).written()).encode()) > CONTRACT_BYTES_MAX:
        found.problem = "the names of its inputs and predictions are too long for a job's resource"
        return found
    problem = f"it refuses made-up requests ({refusal}), so make sure that predict returns the same keys"
    found.contract = contract
    found.problem = "" if answers else problem
    return found


async def _metadata(client: GatewayClient, model: str, callers: Sequence[Caller]) -> bytes:
    """Wait for a version that is still loading; ``find_contract`` limits the time."""
    while True:
        for caller in callers:
            with suppress(AtollError):
                return (await client.metadata(model, caller)).body
        await asyncio.sleep(1)


async def _answers(client: GatewayClient, version: str, caller: Caller, probe: Probe) -> tuple[list[Any], str]:
    """Return the answers, and the last refusal."""
    answers = []
    refusal = ""
    booleans = set[str]()
    patterns = [*PATTERNS]
    while patterns:
        body = probe.request(pattern := patterns.pop(0), booleans)
        try:
            answers.append(read_json((await client.ask(version, caller, orjson.dumps(body), JSON)).body))
        except AtollError as error:
            refusal = str(error)
            # Metadata does not tell an argument of type bool from a number.
            if named := {name for name in body if repr(name) in refusal and "true or false" in refusal} - booleans:
                booleans |= named
                patterns.append(pattern)
    return answers, refusal
