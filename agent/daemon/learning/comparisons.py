"""Tells the learning worker which candidates to compare, and the site's machine what has come of it."""

from collections.abc import Iterator
from fnmatch import fnmatchcase

from agent.catalog.own_versions import DECIDED, OwnVersion
from agent.daemon.api.json_bodies import Json
from agent.daemon.core.feature_interface import Core
from agent.site.site_events_and_effects import Compared
from agent.wire.gateway_control_messages import model_key
from agent.wire.internal.learning_messages import Candidate, Watched
from agent.wire.membership_records import Comparison

_NOT_LOADED = "the new one is not loaded yet; atoll status says why"
_REASONS = {
    Comparison.RUNNING: "it is comparing the two; see atoll learning status",
    Comparison.NOT_BETTER: "the new one has not proved better here",
    Comparison.BETTER: "",
}


def follow_comparisons(core: Core, status: Json) -> tuple[Watched, ...]:
    """Pass on the verdicts in the worker's ``status``, and return what it is to watch now."""
    candidates: dict[str, Candidate] = {}
    for dataset, own in compared_here(core):
        if own.comparison in DECIDED:
            continue
        model, version = own.candidate.name, own.candidate.version
        comparison, reason = Comparison.UNABLE, _obstacle(core, dataset, own)
        if not reason and dataset in candidates:  # a sample is held for one candidate
            reason = f"data set {dataset!r} is first used to compare {candidates[dataset].model}"
        if not reason:
            item = core.site.site_models.items.get(model_key(model, version))
            holder = f"{model}:{version} {own.served.version} {own.rollout.hex()}"
            is_ready = item is not None and item.stage == "ready"
            candidates[dataset] = Candidate(model, version, own.served.version, holder, is_ready)
            results = status["datasets"].get(dataset, {}).get("comparisons", ())
            verdict = next((one["verdict"] for one in results if one["holder"] == holder), None)
            comparison = Comparison(verdict or Comparison.RUNNING)
            reason = _REASONS[comparison] if is_ready or comparison in DECIDED else _NOT_LOADED
        if (comparison, reason) != (own.comparison, own.reason):
            core.driver.feed(Compared(model, own.rollout, comparison, reason))
    return tuple(Watched(name, " ".join(versions), candidates.get(name)) for name, versions in serving(core).items())


def compared_here(core: Core) -> Iterator[tuple[str, OwnVersion]]:
    """Yield the data set and this site's entry for each rollout with ``better_on`` that includes it."""
    rollouts = core.site.site_blobs.rollouts
    for one in rollouts.running() if rollouts.own.by_model else ():
        if one.rollout and one.rollout.better_on and rollouts.part_in(one) and (own := rollouts.own.of(one)):
            yield one.rollout.better_on, own


def serving(core: Core) -> dict[str, list[str]]:
    """For each collecting data set, ``MODEL:VERSION`` of its model and of the others that are compared on it."""
    models = {name: {one.collect} for name, one in core.settings.datasets.items() if one.collect}
    for dataset, own in compared_here(core):
        models.get(dataset, set()).add(own.served.name)
    versions = core.site.versions.deployed() if models else {}
    return {name: [f"{one}:{versions[one]}" for one in sorted(some & versions.keys())] for name, some in models.items()}


def _obstacle(core: Core, dataset: str, own: OwnVersion) -> str:
    part = core.settings.datasets.get(dataset)
    if part is None or not part.collect:
        return f"it has no data set {dataset!r} that collects samples"
    if part.privacy.epsilon_total:
        return f"data set {dataset!r} has a privacy budget, and a verdict would leave the site without noise"
    if not any(fnmatchcase(own.candidate.name, pattern) for pattern in part.models):
        return f"the setting models of data set {dataset!r} does not allow this model"
    if own.candidate.kind.needs_upstream:
        return "samples are not sent to an upstream server"
    return ""
