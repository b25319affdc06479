"""Tells the learning worker which candidates to compare, and the site's machine what has come of it."""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from fnmatch import fnmatchcase
from types import MappingProxyType

from agent.config.data_origins import dataset_origin
from agent.config.sections.datasets import NO_PATH
from agent.daemon.api.json_bodies import Json
from agent.daemon.core.feature_interface import Core
from agent.features.learning.logic.learning_messages import Candidate, CaseCounts, LossBudget, WatchedVersions
from agent.logic.catalog.own_versions import DECIDED, OwnVersion
from agent.logic.site.site_events_and_effects import BackComparisonEnded, Compared
from agent.logic.training.origin_policy import ANYONE
from agent.wire.catalog_documents import ModelVersion, Rollout
from agent.wire.gateway_control_messages import model_key
from agent.wire.membership_records import Comparison
from agent.wire.origin import Origin

SAMPLE_ORIGINS_MAX = 128
"""Applications choose their labels freely. The figures of samples with more origins stay at the site."""
_NOT_LOADED = "the new one is not loaded yet; atoll status says why"
_REASONS = {
    Comparison.RUNNING: "it is comparing the two; see atoll learning status",
    Comparison.NOT_BETTER: "the new one has not proved better here",
    Comparison.BETTER: "",
}


def follow_comparisons(
    core: Core, status: Json, elsewhere: Mapping[str, tuple[CaseCounts, ...]] = MappingProxyType({})
) -> tuple[WatchedVersions, ...]:
    """Pass on the verdicts in the worker's ``status``, and return what it is to watch now.

    ``elsewhere`` has the evidence of other sites, by ``Candidate.holder``.
    """
    candidates: dict[str, Candidate] = {}
    previous: dict[str, Candidate] = {}
    for terms, own in compared_here(core):  # first, because a return changes what a candidate has to beat
        if own.switch and terms.better_on not in previous and (found := _look_back(core, status, terms, own)):
            previous[terms.better_on] = found
    for terms, own in compared_here(core):
        if own.comparison in DECIDED:
            continue
        dataset, comparison, reason = terms.better_on, Comparison.UNABLE, _obstacle(core, terms, own.candidate)
        if not reason and dataset in candidates:  # a sample is held for one candidate
            reason = f"dataset {dataset!r} is first used to compare {candidates[dataset].model}"
        if not reason:
            candidate = _candidate(core, terms, own.candidate, own.served, own.rollout)
            candidates[dataset] = replace(candidate, elsewhere=elsewhere.get(candidate.holder, ()))
            comparison, details = _verdict(status, dataset, candidate)
            reason = _REASONS[comparison] if candidate.is_ready or comparison in DECIDED else _NOT_LOADED
            if (
                comparison is Comparison.NOT_BETTER
                and details
                and ANYONE.may_get(sample_origins(core, status, dataset))
            ):
                reason = f"{reason}: {details}"
            if reason and not is_verdict_public(core, status, dataset):  # every member may ask for the reason
                reason = "atoll learning status at that site says why"
        if (comparison, reason) != (own.comparison, own.reason):
            core.driver.feed(Compared(own.candidate.name, own.rollout, comparison, reason))
    switching = {terms.better_on for terms, own in compared_here(core) if _is_switching(own)}
    return tuple(
        WatchedVersions(
            name,
            " ".join(versions),
            candidates.get(name),
            _metric(core, name),
            previous.get(name),
            name in switching,
            _loss_budget(core, name),
        )
        for name, versions in serving(core).items()
    )


def sample_origins(core: Core, status: Json, dataset: str) -> tuple[Origin, ...]:
    """Return the origin of a data set, and those that the worker's ``status`` reports for its samples."""
    stored = status["datasets"].get(dataset, {}).get("origins", ())
    if len(stored) > SAMPLE_ORIGINS_MAX:
        return (Origin("dataset", dataset, has_floor=True),)
    others = (Origin(**fields | {"residency": tuple(fields["residency"])}) for fields in stored)
    return dataset_origin(core.settings, dataset), *others


def is_verdict_public(core: Core, status: Json, dataset: str) -> bool:
    """Whether every member may know the verdicts on a data set. Until it is open, its samples' origins are unknown."""
    return dataset in status["datasets"] and ANYONE.may_get(sample_origins(core, status, dataset), "verdict")


def may_look_back(core: Core) -> bool:
    """Whether a previous version is kept loaded, or soon will be; only ``follow_comparisons`` ends that."""
    entries = core.site.site_blobs.rollouts.own.by_model.values()
    return any(own.switch or _is_switching(own) for own in entries)


def compared_here(core: Core) -> Iterator[tuple[Rollout, OwnVersion]]:
    """Yield the terms and this site's entry for each rollout with ``better_on`` that includes it."""
    rollouts = core.site.site_blobs.rollouts
    for deployment in rollouts.running() if rollouts.own.by_model else ():
        if (
            deployment.rollout
            and deployment.rollout.better_on
            and rollouts.part_in(deployment)
            and (own := rollouts.own.of(deployment))
        ):
            yield deployment.rollout, own


def serving(core: Core) -> dict[str, list[str]]:
    """For each collecting data set, ``MODEL:VERSION`` of its model and of the others that are compared on it."""
    models = {name: {dataset.collect} for name, dataset in core.settings.datasets.items() if dataset.collect}
    for terms, own in compared_here(core):
        models.get(terms.better_on, set()).add(own.served.name)
    versions = core.site.versions.deployed() if models else {}
    return {
        name: [f"{model}:{versions[model]}" for model in sorted(some & versions.keys())]
        for name, some in models.items()
    }


def _is_switching(own: OwnVersion) -> bool:
    return own.comparison is Comparison.BETTER and not own.has_passed


def _look_back(core: Core, status: Json, terms: Rollout, own: OwnVersion) -> Candidate | None:
    """Return the previous version while it is compared, or pass on the verdict. A return waits until it is loaded."""
    assert own.switch is not None
    version, rollout = own.switch.previous, own.switch.rollout
    previous = replace(_candidate(core, terms, version, own.chosen, rollout), is_previous=True)
    verdict, _ = _verdict(status, terms.better_on, previous)
    if terms.loss_budget and verdict is not Comparison.BETTER:  # the account has no end
        verdict = Comparison.BETTER if _has_lost_budget(status, terms.better_on, previous) else Comparison.RUNNING
    stays = verdict is Comparison.NOT_BETTER or _obstacle(core, terms, version)
    if stays or (verdict is Comparison.BETTER and previous.is_ready):
        core.driver.feed(BackComparisonEnded(version.name, rollout, not stays))
        return None
    return previous


def _loss_budget(core: Core, dataset: str) -> LossBudget | None:
    """A data set keeps the account of one model."""
    for terms, own in compared_here(core):
        if terms.better_on == dataset and terms.loss_budget and not _obstacle(core, terms, own.chosen):
            first = own.switch.previous if own.switch else own.chosen
            return LossBudget(first.name, first.version, own.chosen.version, terms.loss_budget, terms.metric)
    return None


def _has_lost_budget(status: Json, dataset: str, first: Candidate) -> bool:
    account = status["datasets"].get(dataset, {}).get("account")
    if not (account and account["must_return"]):
        return False
    return (account["model"], account["first"], account["served"]) == (first.model, first.version, first.served)


def _candidate(core: Core, terms: Rollout, version: ModelVersion, served: ModelVersion, rollout: bytes) -> Candidate:
    """Another metric makes another comparison."""
    holder = f"{version.name}:{version.version} {served.version} {rollout.hex()} {terms.metric}".rstrip()
    is_ready = core.site.site_models.can_answer(version.name, version.version)
    dataset = core.settings.datasets.get(terms.better_on)
    served_state = core.site.site_models.items.get(model_key(served.name, served.version))
    return Candidate(
        version.name,
        version.version,
        served.version,
        holder,
        is_ready,
        terms.metric,
        is_from_job=version.source.startswith("job "),
        required_cases=str(dataset.required_cases) if dataset and dataset.required_cases != NO_PATH else "",
        is_served_refused=served_state is not None and served_state.stage == "refused",
    )


def _verdict(status: Json, dataset: str, candidate: Candidate) -> tuple[Comparison, str]:
    results = status["datasets"].get(dataset, {}).get("comparisons", ())
    result: Json = next((result for result in results if result["holder"] == candidate.holder), {})
    return Comparison(result.get("verdict") or Comparison.RUNNING), result.get("reason", "")


def _metric(core: Core, dataset: str) -> str:
    """The metric of the collected model's rollout, even before its first candidate, or else of a called model's."""
    collected = core.site.site_blobs.rollouts.deployed.deployment(core.settings.datasets[dataset].collect)
    rollouts = [collected.rollout if collected else None, *(terms for terms, _ in compared_here(core))]
    return next((terms.metric for terms in rollouts if terms and terms.better_on == dataset), "")


def _obstacle(core: Core, terms: Rollout, version: ModelVersion) -> str:
    dataset = terms.better_on
    part = core.settings.datasets.get(dataset)
    if part is None or not part.collect:
        return f"it has no dataset {dataset!r} that collects samples"
    if part.privacy.epsilon_total:
        return f"dataset {dataset!r} has a privacy budget, and a verdict would leave the site without noise"
    # Without a list, ``collect`` is the consent: samples go only to that model, and to those that it calls.
    if part.models is not None and not any(fnmatchcase(version.name, pattern) for pattern in part.models):
        return f"the setting models of dataset {dataset!r} does not allow this model"
    if version.kind.needs_upstream:
        return "samples are not sent to an upstream server"
    return ""
