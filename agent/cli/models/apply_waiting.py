"""``atoll apply --wait``: waits until deployments are served, and their rollouts have ended.

It also waits for deployments that the file has not changed, so that a pipeline fails again when it is repeated.
"""

import argparse
import math
import time
from collections.abc import Sequence

from agent.cli.models.absent_sites import list_absent_sites
from agent.cli.models.deployment_survey import DeploymentSurvey
from agent.cli.models.push_waiting import POLL_RATIO, WaitTimeouts, judge_readiness, wait_until_served
from agent.cli.models.removal_confirmation import NAMES_SHOWN_MAX
from agent.cli.models.scaling_reports import open_scaling_reports
from agent.cli.shared.caller import Caller
from agent.cli.shared.client import AdminClient
from agent.cli.shared.download_progress import DownloadWatch
from agent.cli.shared.model_queries import list_rollouts
from agent.cli.shared.output import ROWS_MAX, abridged, clean
from agent.cli.shared.reporting import note, reporting_to
from agent.cli.shared.wait_limit import WaitLimit
from agent.cli.shared.wave_tables import describe_check
from agent.foundation.check_result import CheckResult
from agent.foundation.errors import AtollError, Unreachable, UsageError
from agent.logic.catalog.rollout import is_rollout
from agent.wire.answers.rollouts import ModelRollout
from agent.wire.catalog_documents import Deployment, ModelVersion
from agent.wire.limits import OLDER_MODEL_FILES_MAX

TIMEOUT_S = 1800.0
"""Without progress, unless the user gives a limit."""
POLL_S = 1.0
"""No wave is observed for less."""
REJOIN_S = 30.0
"""Time for a site that has restarted to hear the others again."""


def read_patience(args: argparse.Namespace) -> WaitTimeouts | None:
    """Return how long a parsed ``atoll apply`` waits; None if it does not."""
    if args.wait:
        timeout_s = TIMEOUT_S if args.timeout is None else args.timeout
        return WaitTimeouts(
            timeout_s,
            args.allow_paused,
            "--timeout waits longer",
            skips_lost_sites=True,
            is_hard=args.timeout is not None,
        )
    if args.timeout is not None or args.allow_paused:
        raise UsageError("--timeout and --allow-paused do nothing without --wait", mend="add --wait")
    return None


def wait_for_deployments(caller: Caller, models: Sequence[str], patience: WaitTimeouts) -> None:
    """Return once the sites serve these models as the catalog says.

    Raises:
        AtollError: a site refuses a version, too few sites live, a rollout has failed, or the time is over.
    """
    limit, survey = patience.begin(), DeploymentSurvey(caller.client, models)
    with reporting_to(caller.reporter):
        try:
            unheard = [model for model in models if not _wait_through_restarts(caller, survey, model, patience, limit)]
        finally:
            caller.reporter.progress("")
    if unheard:
        raise AtollError(
            f"too few living sites may serve {abridged(unheard, NAMES_SHOWN_MAX)}",
            why="a deployment needs one, or as many as its `replicas`",
            mend="`atoll members` shows the sites and their places",
        )


def _wait_through_restarts(
    caller: Caller, survey: DeploymentSurvey, model: str, patience: WaitTimeouts, limit: WaitLimit
) -> bool:
    """As ``_wait_for_model``. A site that has just restarted needs a moment to hear the others."""
    lost_at = -math.inf
    while True:
        try:
            is_heard = _wait_for_model(caller, survey, model, patience, limit)
            if is_heard or limit.is_over or time.monotonic() > lost_at + REJOIN_S:
                return is_heard
        except Unreachable as error:
            if limit.is_over:
                raise Unreachable(
                    "the file was applied, but it is not known whether the sites serve it",
                    why=f"{error.what}: {error.why}",
                    mend="run the command again; it changes nothing twice",
                ) from error
            if time.monotonic() > lost_at + REJOIN_S:
                note(f"atoll: {clean(error.what)}; waiting for it")
            lost_at = time.monotonic()
        time.sleep(POLL_S)
        survey.expire()


def _wait_for_model(
    caller: Caller, survey: DeploymentSurvey, model: str, patience: WaitTimeouts, limit: WaitLimit
) -> bool:
    """Return False if too few of the sites that should serve the model are heard."""
    survey.refresh()
    deployment = survey.deployments.get(model)
    if deployment is None:
        return True
    version = survey.versions.get((model, deployment.version))
    if reason := _why_not_awaited(caller.client, deployment):
        note(f"atoll: not waiting for {_named(deployment)}: {reason}")
    elif version is None or model not in survey.plans:
        raise AtollError(f"{_named(deployment)} is not in the catalog", mend="`atoll model list` shows what there is")
    elif len(expected := _list_expected(caller.client, survey, deployment, version)) < max(1, deployment.replicas):
        return False
    elif is_rollout(deployment):
        _wait_for_rollout(caller, deployment, limit)
    else:
        ready = _list_ready_if_served(survey, deployment, version, expected)
        if not ready:
            site_ids = {member.name: member.site for member in survey.members}
            sites = {name: site_ids.get(name, "") for name in expected}
            served = wait_until_served(caller, patience, sites, deployment, version, limit)
            if served.failure:
                raise served.failure
            ready = [*served.ready]
        if ready:
            caller.reporter.step(f"{_named(deployment)} is ready: {abridged(ready, ROWS_MAX)}")
    return True


def _list_expected(
    client: AdminClient, survey: DeploymentSurvey, deployment: Deployment, version: ModelVersion
) -> list[str]:
    """Return the living sites that are to serve a deployment, after naming the absent ones."""
    if absent := list_absent_sites(survey.members, deployment):
        names = abridged(absent, NAMES_SHOWN_MAX)
        note(f"atoll: not waiting for {_named(deployment)} at {names}, which {client.this_site} does not hear")
    plan = survey.plans[deployment.model]
    if plan.older and len(version.files) > OLDER_MODEL_FILES_MAX:
        names = abridged(plan.older, NAMES_SHOWN_MAX)
        why = f"releases before 0.6 take models of up to {OLDER_MODEL_FILES_MAX} files"
        note(f"atoll: not waiting for {_named(deployment)} at {names}: {why}")
        return [name for name in plan.expected if name not in plan.older]
    return plan.expected


def _named(deployment: Deployment) -> str:
    return f"{deployment.model}:{deployment.version}"


def _why_not_awaited(client: AdminClient, deployment: Deployment) -> str:
    """Name what the version waits for, if that is up to people or applications."""
    if open_scaling_reports(client).waits_for_request(deployment):
        return "the first request loads it"
    terms = deployment.rollout
    if terms is None:
        return ""
    rows = list_rollouts(client, deployment.model)
    if rows and rows[0].version != deployment.version:
        return f"a job's version {clean(rows[0].version)} replaces it"
    if not rows or rows[0].is_stopped:
        return ""
    if terms.is_paused:
        return "its rollout is paused"
    return "each site compares it on its own labels" if terms.better_on else ""


def _list_ready_if_served(
    survey: DeploymentSurvey, deployment: Deployment, version: ModelVersion, expected: Sequence[str]
) -> list[str]:
    """Return the sites that serve the version; none if there is something to wait for or to report."""
    places = survey.places.get((version.name, version.version), [])
    state = judge_readiness(places, expected, deployment, version)
    ready = [place.name for place in state.places if place.state == "ready"]
    drained = {member.name for member in survey.members if member.status == "draining"}
    has_trouble = any(place.state in ("failing", "refused", "unloaded") for place in state.places)
    return ready if state.is_settled and not (has_trouble or drained.issuperset(ready)) else []


def _wait_for_rollout(caller: Caller, deployment: Deployment, limit: WaitLimit) -> None:
    named, status = _named(deployment), f"`atoll rollout status {deployment.model}`"
    shown = ""
    downloads = DownloadWatch(caller.client, deployment.model, deployment.version, limit)
    while True:
        asked_at = time.monotonic()
        rows = list_rollouts(caller.client, deployment.model)
        if not rows or rows[0].version != deployment.version:
            raise AtollError(
                f"{named} was replaced during its rollout",
                mend=f"`atoll history deployment {deployment.model}` shows by whom",
            )
        rollout = rows[0]
        if rollout.is_stopped:
            raise AtollError(
                f"the rollout of {named} has failed, and the sites return to version {clean(rollout.previous)}",
                why=_explain(rollout),
                mend=f"{status} has the details; deploy a corrected version, or the previous one",
            )
        if rollout.established == deployment.version:
            caller.reporter.step(f"{named} is rolled out")
            return
        if rollout.terms.is_paused:
            note(f"atoll: not waiting for {named}: its rollout was paused")
            return
        for site in (site for wave in rollout.waves for site in wave):
            limit.note_count((named, site.name, site.stage), 1)
        if downloads.update():
            caller.reporter.progress("\n".join(downloads.lines()))
        if limit.is_over:
            raise AtollError(
                f"the rollout of {named} has not ended in time",
                why=_explain(rollout),
                mend=f"it goes on, and {status} shows what it waits for; --timeout waits longer",
            )
        if (stages := _describe_stages(rollout)) != shown:
            caller.reporter.step(f"{named}: {stages}")
            shown = stages
        time.sleep(max(POLL_S, POLL_RATIO * (time.monotonic() - asked_at)))


def _describe_stages(rollout: ModelRollout) -> str:
    sites = [f"{clean(site.name)} {site.stage}" for wave in rollout.waves for site in wave]
    return abridged(sites, NAMES_SHOWN_MAX) or "no site takes part"


def _explain(rollout: ModelRollout) -> str:
    """Name the sites at which the version has failed, or else the conditions that it has not passed."""
    failures = [f"{clean(site.name)}: {clean(site.gate)}" for wave in rollout.waves for site in wave if site.gate]
    if failures:
        return f"failed conditions at {abridged(failures, NAMES_SHOWN_MAX)}"
    checks = [check for check in rollout.checks if check.is_required and check.result != CheckResult.PASSED]
    return "; ".join(map(describe_check, checks)) or _describe_stages(rollout)
