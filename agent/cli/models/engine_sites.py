"""Makes sure, before any download, that a push or a first deployment is for a site that can run its engine."""

from contextlib import suppress
from dataclasses import replace

from agent.cli.models.formats.model_format import PreparedModel
from agent.cli.models.push_documents import names_place, plan_sites
from agent.cli.models.push_options import PushOptions
from agent.cli.models.removal_confirmation import NAMES_SHOWN_MAX
from agent.cli.shared.client import AdminClient
from agent.cli.shared.output import abridged, clean
from agent.cli.shared.reporting import note
from agent.cli.shared.site_queries import read_status
from agent.foundation.errors import AtollError, UsageError
from agent.logic.serving.engine_memory import why_never_fits
from agent.wire.answers.publishing import PresentDeployment
from agent.wire.engines import ENGINES
from agent.wire.model_kinds import ModelKind


def choose_sites(client: AdminClient, options: PushOptions) -> PushOptions:
    """Return the options; a new model without a place goes to a site that has the engine, if this one lacks it.

    Raises:
        UsageError: none of the living sites that the push is for has the engine.
    """
    kind = options.kind
    assert kind is not None
    if options.no_deploy:
        return options
    engine, plan = ENGINES[kind.engine], plan_sites(client, options, kind)
    if plan.lacking is None:
        raise UsageError(f"{client.this_site} knows no engines", why="its release is older", mend="upgrade it")
    if not plan.lacking:  # sites that are off, or have yet to join, may have it
        return options
    lacking = _list(list(plan.lacking))
    if plan.expected:
        note(f"atoll: there is no {engine.label} at {lacking}; requests are forwarded from there")
        return options

    able = _name_able_sites(client, options, kind)
    is_new = not PresentDeployment.read(client.get("/1/publishing", model=options.name)).deployment
    if able and is_new and not names_place(options):
        others = f"; --sites chooses among {_list(able)}" if len(able) > 1 else ""
        note(f"atoll: there is no {engine.label} at {lacking}, so it is for {clean(able[0])}{others}")
        return replace(options, first_sites=(able[0],))
    install = (
        f"install it at a site, name its program under [engines.{engine.name}] in the settings, and restart the agent"
    )
    raise UsageError(
        f"none of the sites that {options.name} is for has {engine.label}",
        why=f"it is for {lacking}",
        mend=f"choose among {_list(able)} with --sites; or {install}" if able else install,
    )


def warn_if_too_large(client: AdminClient, options: PushOptions, model: PreparedModel) -> None:
    """Warn before the hashing, which may take an hour, if the push is for this site and its GPUs are too small."""
    if model.gpu_needs is None or options.no_deploy:
        return
    with suppress(AtollError):  # the caller may not be allowed to see the GPUs
        status = read_status(client)
        why = status.gpus and why_never_fits(model.gpu_needs, [gpu.total_bytes for gpu in status.gpus])
        if why and status.name in plan_sites(client, options, model.kind).expected:
            note(f"atoll: WARNING: {clean(status.name)} will refuse it: {why}")


def _name_able_sites(client: AdminClient, options: PushOptions, kind: ModelKind) -> list[str]:
    """Return the living sites with the engine that the model's residency and the signer's key allow."""
    anywhere = PushOptions(file=options.file, name=options.name, residency=options.residency, everywhere=True)
    if (publisher := options.scope.publisher) is not None:
        anywhere = replace(anywhere, sites=publisher.sites, regions=publisher.regions, tiers=publisher.tiers)
    return plan_sites(client, anywhere, kind).expected


def _list(sites: list[str]) -> str:
    return abridged([*map(clean, sites)], NAMES_SHOWN_MAX)
