"""Says which conditions of a rollout cannot be measured, or what their measurement takes, before anything waits."""

from collections.abc import Iterable, Iterator
from functools import partial

from agent.cli.shared.client import AdminClient
from agent.cli.shared.model_queries import list_rollouts
from agent.cli.shared.output import abridged, clean
from agent.cli.shared.reporting import note
from agent.foundation.check_result import CheckResult
from agent.foundation.errors import AtollError, NotFound
from agent.foundation.json_object import JsonObject
from agent.logic.catalog.rollout import rollout_id
from agent.logic.catalog.rollout_checks import P99_OF_MIN
from agent.logic.catalog.rollout_conditions import KEYS, describe_needs, find_required
from agent.wire.answers.rollouts import AccuracySurveys, Baseline, SurveyedVersion
from agent.wire.answers.waves import ConditionCheck
from agent.wire.catalog_documents import RESTART_P99_RATIO_MAX, Body, Deployment, FleetSettings, Rollout
from agent.wire.membership_records import Condition

NAMES_SHOWN_MAX = 5


class FirstVersion(JsonObject):
    """A version with ``accuracy_min`` that had no waves, in ``atoll rollout status --json``."""

    model: str
    version: str
    checks: list[ConditionCheck]


def warn_of_unmeasured(client: AdminClient, bodies: Iterable[Body]) -> None:
    """Print what the documents that were just published may wait for."""
    for body in bodies:
        for line in _list_warnings(client, body):
            note(f"atoll: {clean(line)}")


def _list_warnings(client: AdminClient, body: Body) -> Iterator[str]:
    if isinstance(body, FleetSettings) and body.is_active:
        if required := find_required(body.rollout, RESTART_P99_RATIO_MAX):
            yield f"settings.{body.name} passes only when a site has measured {describe_needs(required)}"
    elif isinstance(body, Deployment) and body.is_active and body.rollout:
        try:
            yield from _list_model_warnings(client, body, body.rollout)
        except AtollError as error:  # the documents are published, so the command has not failed
            yield f"it is not known which sites can measure the conditions of {body.model}: {error.what}"


def _list_model_warnings(client: AdminClient, body: Deployment, terms: Rollout) -> Iterator[str]:
    required = find_required(terms)
    if required and terms.waived == rollout_id(body):
        yield f"{body.model}:{body.version} may pass unmeasured: it has served before, or an admin has allowed that"
        return
    if by_requests := required & ~Condition.ACCURACY:
        yield f"a new version of {body.model} passes only when a site has measured {describe_needs(by_requests)}"
    if Condition.ACCURACY in required:
        for survey in _survey(client, model=body.model):
            yield from describe_survey(survey)
    if Condition.LATENCY_RATIO in required:
        yield from _check_baseline(client, body)


def _check_baseline(client: AdminClient, body: Deployment) -> Iterator[str]:
    """A site that has switched sends the previous version no more requests, so it must have had enough before."""
    rows = list_rollouts(client, body.model)
    served = rows[0].established if rows else body.version
    baseline = Baseline.read(client.get("/1/rollouts/baseline", model=body.model, version=served))
    if baseline.requests >= P99_OF_MIN:
        return
    sites = "no site" if baseline.is_complete else "no site that has responded"
    waiting = "the next version" if served == body.version else f"version {body.version}"
    yield (
        f"WARNING: {sites} can measure p99_ratio_max yet: until a few seconds ago, {body.model}:{served} had at most"
        f" {baseline.requests} of the {P99_OF_MIN} requests that it needs at one site"
    )
    yield f"without them, {waiting} waits for `atoll rollout resume {body.model} --unmeasured`"


def describe_survey(survey: SurveyedVersion) -> Iterator[str]:
    """Yield the warnings that follow from a row of ``/1/rollouts/accuracy``."""
    model = survey.model
    if all(site.obstacle for site in survey.sites.values()):
        sites = "no site that has responded" if survey.unanswered else "no site"
        yield f"WARNING: {sites} can measure the accuracy of {model}: {_list_obstacles(survey)}"
        waiting = f"version {survey.version}" if survey.is_undecided else "the next version"
        yield (
            f"{waiting} waits until a site allows the test (docs/publish/rollouts.md);"
            f" `atoll rollout resume {model} --unmeasured` lets it pass without"
        )
        for group in survey.unanswered:
            if group.reason == "too_old":
                older = abridged(group.sites, NAMES_SHOWN_MAX)
                yield f"sites before release 0.5 take it without waiting, and their tests do not count: {older}"
    if not survey.has_waves and _judge(survey).result is CheckResult.NOT_MEASURED:
        yield f"{model}:{survey.version} has no previous version to keep, so it serves even if it is not measured"


def list_first_versions(client: AdminClient, model: str) -> list[FirstVersion]:
    """Return the versions with ``accuracy_min`` that had no waves."""
    return [
        FirstVersion(model=survey.model, version=survey.version, checks=[_judge(survey)])
        for survey in _survey(client, model=model, without_waves="1")
    ]


def _survey(client: AdminClient, **query: str) -> list[SurveyedVersion]:
    try:
        return AccuracySurveys.read(client.get("/1/rollouts/accuracy", **query)).surveys
    except NotFound:  # the running agent is of an earlier release
        return []


def _judge(survey: SurveyedVersion) -> ConditionCheck:
    check = partial(ConditionCheck, condition=KEYS[Condition.ACCURACY], is_required=True, why="")
    if failed := sum(site.has_failed for site in survey.sites.values()):
        return check(result=CheckResult.FAILED, sites=failed)
    if passed := sum(site.has_passed for site in survey.sites.values()):
        return check(result=CheckResult.PASSED, sites=passed)
    return check(result=CheckResult.NOT_MEASURED, sites=0, why=_list_obstacles(survey))


def _list_obstacles(survey: SurveyedVersion) -> str:
    names_by_reason: dict[str, list[str]] = {}
    for name, site in sorted(survey.sites.items()):
        names_by_reason.setdefault(site.obstacle or "it measures when it loads the version", []).append(name)
    for group in survey.unanswered:
        names_by_reason.setdefault(group.why, []).extend(group.sites)
    reasons = [f"{abridged(names, NAMES_SHOWN_MAX)}: {reason}" for reason, names in names_by_reason.items()]
    return "; ".join(reasons) or "its deployment selects no site"
