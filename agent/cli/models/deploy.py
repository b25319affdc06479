"""``atoll model deploy`` and ``undeploy``: which published version of a model is served, and where."""

import argparse
from dataclasses import replace
from pathlib import Path

from agent.cli.models.catalog_file_commands import apply_bodies, print_changes
from agent.cli.models.engine_sites import choose_sites
from agent.cli.models.placement_text import report_deployed
from agent.cli.models.push_documents import present_deployment, wanted_deployment
from agent.cli.models.push_options import PushOptions
from agent.cli.models.retire import find_version
from agent.cli.shared.caller import command_caller
from agent.cli.shared.catalog_document_submission import check_can_publish, find_body
from agent.cli.shared.model_queries import suggest_model
from agent.cli.shared.site_queries import read_status
from agent.foundation.errors import NotFound
from agent.wire.answers.publishing import PresentDeployment
from agent.wire.catalog_documents import Deployment
from agent.wire.model_kinds import FOLDER_KINDS

_PLACE_OPTIONS = (
    *("sites", "everywhere", "tiers", "regions", "jurisdictions", "gpu", "memory_min", "power_min"),
    *("replicas", "replicas_min", "idle"),
)


def deploy(args: argparse.Namespace) -> int:
    """Change the deployment as a push with these options would."""
    caller = command_caller(args)
    client = caller.client
    name, _, number = args.model.partition(":")
    placed = PresentDeployment.read(client.get("/1/publishing", model=name))
    former = present_deployment(placed)
    if not number:
        if former is None:
            mend = f"name a version that atoll model list shows: atoll model deploy {name}:VERSION"
            raise NotFound(f"{name} has no deployment", mend=suggest_model(client, name) or mend)
        number = former.version
    version = find_version(client, name, number)
    options = PushOptions(
        file=Path(),
        name=name,
        replicas_max=args.replicas_max or 0,
        scope=check_can_publish(client, caller.signer, "deployment"),
        **{option: getattr(args, option) for option in _PLACE_OPTIONS},
    )
    if former is None and version.kind.engine in FOLDER_KINDS:
        options = choose_sites(client, replace(options, kind=version.kind, residency=version.residency))
    wanted = wanted_deployment(options, placed, read_status(client).name, version.kind, number)
    if args.replicas_max == 0 and wanted.replicas_max:
        fixed = Deployment(name, number, ())
        wanted = replace(wanted, replicas=0, replicas_max=0, replicas_min=fixed.replicas_min, idle_s=fixed.idle_s)
    if former is not None and former.rollout is not None:
        is_paused = former.rollout.is_paused and former.version == number
        wanted = replace(wanted, rollout=replace(former.rollout, is_paused=is_paused))
    if former is not None and find_body(client, Deployment, "deployment", name) is None:
        caller.confirmation.warn([f"{name} will stay at version {number} when a training job publishes another"])
    print_changes(args, apply_bodies([wanted], caller))
    if not args.json:
        report_deployed(client, caller.reporter, wanted, version)
    return 0


def undeploy(args: argparse.Namespace) -> int:
    """Withdraw the deployment. The versions stay."""
    caller = command_caller(args)
    present = present_deployment(PresentDeployment.read(caller.client.get("/1/publishing", model=args.model)))
    if present is None:
        mend = suggest_model(caller.client, args.model) or "see atoll model list"
        raise NotFound(f"{args.model} has no deployment", mend=mend)
    print_changes(args, apply_bodies([replace(present, is_active=False)], caller))
    return 0
