"""Shows where the demand for models is, where their copies are and why, and which region lacks capacity."""

from itertools import islice

from agent.cli.models.scaling_reports import NAMES_SHOWN_MAX, ScalingReports
from agent.cli.models.unknown_locations import describe_unknown_places
from agent.cli.shared.output import ROWS_MAX, abridged, clean, print_table, print_unanswered
from agent.foundation.errors import NotFound
from agent.wire.answers.placement import HostCheck, ModelDemand, PlacementReport, ReplicaList
from agent.wire.catalog_documents import Deployment


class PlacementReports(ScalingReports):
    """Asks the routes of ``agent.features.demand.daemon``."""

    def read(self, model: str) -> PlacementReport:
        """The sites are asked."""
        try:
            return PlacementReport.read(self._client.get("/1/placement", model=model))
        except NotFound:  # the agent here is older
            return super().read(model)

    def show(self, report: PlacementReport, *, is_detailed: bool) -> None:
        """Print the names that deployments may have misspelt, and the models that follow demand."""
        _print_placement(report, is_detailed=is_detailed)

    def waits_for_request(self, deployment: Deployment) -> bool:
        """A site that has a former version loads the new one at once."""
        if not super().waits_for_request(deployment):
            return False
        models = ReplicaList.read(self._client.get("/1/placement/copies", model=deployment.model)).models
        return not any(model.holders for model in models)

    def why_no_host(self, deployment: Deployment) -> str:
        """The sites are asked, and load nothing."""
        return HostCheck.read(self._client.get("/1/placement/hosts", model=deployment.model)).unplaced

    def why_unplaced(self, deployment: Deployment) -> str:
        """As the site that has searched says."""
        models = self.read(deployment.model).models if deployment.replicas_max else []
        return "".join(clean(model.unplaced) for model in models)


def _print_placement(report: PlacementReport, *, is_detailed: bool) -> None:
    for model, places in islice(report.unknown_places.items(), ROWS_MAX):
        print(clean(describe_unknown_places(model, places)))
    models = report.models
    if not models:
        return
    print()
    if is_detailed:
        _print_model(models[0])
    else:
        _print_overview(models, is_complete=not (report.unanswered or report.partial))
    print_unanswered(report.unanswered, "no demand is known of")
    if report.partial:
        names = abridged(report.partial, ROWS_MAX)
        print(f"requests whose residency excludes this site are left out at {names}; run the command there to see all")


def _describe_rate(requests_per_s: float, *, is_complete: bool) -> str:
    if is_complete:
        return f"{requests_per_s:g}"
    return f"{requests_per_s:g} or more" if requests_per_s else "unknown"


def _print_overview(models: list[ModelDemand], *, is_complete: bool) -> None:
    models = sorted(models, key=lambda model: (not _name_shortages(model), -model.requests_per_s))
    rows = [
        (
            model.model,
            _describe_rate(model.requests_per_s, is_complete=is_complete),
            f"{len(model.holders)} ({model.replicas_min} to {model.replicas_max})",
            abridged(model.holders, NAMES_SHOWN_MAX),
            _name_shortages(model),
        )
        for model in models[:ROWS_MAX]
    ]
    print_table(("autoscaled", "requests/s", "replicas", "at", "lacks capacity"), rows, nothing="")
    if why_kept := next((model.why_kept for model in models if model.why_kept), ""):
        names = abridged([model.model for model in models if model.why_kept == why_kept], NAMES_SHOWN_MAX)
        print(f"a replica of {names} is kept, because {clean(why_kept)}")
    if len(models) > ROWS_MAX:
        print(f"--json lists all {len(models)} models")
    print("atoll model status NAME shows a model's regions, and the reason for each replica")


def _name_shortages(model: ModelDemand) -> str:
    if model.unplaced:
        return "no site takes it"
    return abridged([region.region for region in model.regions if region.shortage], NAMES_SHOWN_MAX)


def _print_model(model: ModelDemand) -> None:
    bounds = f"{model.replicas_min} to {model.replicas_max} replicas"
    print(f"{model.model} autoscales with {bounds}, and has {len(model.holders)}")
    if model.why_kept:
        print(f"a replica is kept, because {clean(model.why_kept)}")
    if model.unplaced:
        print(f"no site takes a replica that is needed: {clean(model.unplaced)}")
    regions = sorted(model.regions, key=lambda region: not region.shortage)
    print_table(
        ("region", "requests/s", "replicas", "lacks capacity"),
        [
            (
                region.region,
                _describe_rate(region.requests_per_s, is_complete=region.is_complete),
                str(region.copies),
                region.shortage,
            )
            for region in regions[:ROWS_MAX]
        ],
        nothing="It has had no requests lately.",
    )
    if not (sites := model.sites):
        return
    print()
    print_table(
        ("site", "region", "requests/s", "from others", "replica", "why"),
        [
            (
                site.site,
                site.region,
                f"{site.requests_per_s:g}",
                f"{site.received_per_s:g}",
                site.copy_ or "none",
                site.why,
            )
            for site in sites[:ROWS_MAX]
        ],
        nothing="",
    )
    if len(sites) > ROWS_MAX:
        print(f"--json lists all {len(sites)} sites")
