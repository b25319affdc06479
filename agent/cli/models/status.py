"""``atoll model status``: each site's state for a model, how far its download is, and where its demand is."""

import argparse

from agent.cli.models.push_waiting import ask_reason
from agent.cli.models.scaling_reports import NAMES_SHOWN_MAX, open_scaling_reports
from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.download_text import describe_figures, explain_download, rank_slowest_first, summarize_downloads
from agent.cli.shared.incomplete_reports import conclude_report
from agent.cli.shared.model_queries import describe_engine, suggest_model
from agent.cli.shared.output import ROWS_MAX, abridged, clean, print_json, print_table, print_unanswered
from agent.foundation.errors import NotFound
from agent.foundation.json_object import JsonObject
from agent.wire.answers.downloads import DownloadList, PendingModel
from agent.wire.answers.models import FileCopies, ListedVersion, ModelFileList, ModelList
from agent.wire.answers.site_download import Download
from agent.wire.gateway_control_messages import BEING_FETCHED

REASONS_ASKED_MAX = 3
"""Each is a call to another site, which may not answer."""


class SiteRow(JsonObject):
    """One version at one site, as ``--json`` prints it."""

    model: str
    site: str
    state: str
    reason: str
    download: Download | None
    context_tokens: int = 0
    """Only for a language model whose site tells it."""


def status(args: argparse.Namespace) -> int:
    """Print a row for each version at each site, those that are not ready first."""
    client = admin_client(args)
    name, _, version = (args.model or "").partition(":")
    found = DownloadList.read(client.get("/1/downloads", name=name))
    listed = ModelList.read(client.get("/1/models", model=name))
    models = [model for model in listed.models if version in ("", model.version)]
    if name and not models:
        raise NotFound(f"there is no model {args.model}", mend=suggest_model(client, name) or "see atoll model list")
    if name:
        _complete_reasons(client, models)
    rows = [row for model in models for row in _site_rows(model, found)]
    rows.sort(key=lambda row: row.state == "ready")
    pending = [row for row in found.pending if version in ("", row.version)]
    scaling = open_scaling_reports(client)
    placement = scaling.read(name)
    search = _search_files(client, name)
    files = [row for row in search.files if not version or row.model == args.model]
    if args.json:
        print_json(
            {
                "sites": rows,
                "pending": pending,
                "silent": found.silent,
                "not_asked": found.not_asked,
                "unanswered": found.unanswered,
                "placement": placement,
                "files": files,
                "files_unanswered": search.unanswered,
            }
        )
    else:
        nothing = "No site has a replica now." if placement.models else "Nothing is served or downloaded."
        _print_site_rows(_with_pending(rows, pending), nothing)
        _print_silent_sites(found)
        if name:
            _print_engines(models)
        _print_files(files, is_detailed=bool(name))
        scaling.show(placement, is_detailed=bool(name))
    unanswered = [*(found.unanswered or ()), *placement.unanswered, *search.unanswered]
    return conclude_report(unanswered, also_lacks=placement.partial)


def _complete_reasons(client: AdminClient, models: list[ListedVersion]) -> None:
    """Ask the first sites that refuse a version why they do: gossip does not carry that."""
    refusals = [(model, place) for model in models for place in model.sites if place.state == "refused"]
    # A site that only forwards does not have the version, and could not say why.
    refusals = [(model, place) for model, place in refusals if not place.reason.endswith("forwards requests")]
    for model, place in refusals[:REASONS_ASKED_MAX]:
        place.reason = ask_reason(client, place, f"{model.name}:{model.version}") or place.reason


def _site_rows(model: ListedVersion, found: DownloadList) -> list[SiteRow]:
    """Return a row for each site that has one version of a model, downloads it or waits for its server."""
    key = model.name, model.version
    downloads = {row.site: row for row in found.downloads if (row.name, row.version) == key}
    states = dict.fromkeys(downloads, ("fetching", ""))
    # Gossip says nothing of a model that waits for its server, or still calls it ready.
    unserved = [row for row in found.unserved if (row.name, row.version) == key]
    waiting = {row.site: ("loading", row.reason) for row in unserved}
    states |= waiting
    states |= {
        site.name: (site.state, site.reason)
        for site in model.sites
        if site.state != "ready" or site.name not in waiting
    }
    for site, stuck in downloads.items():
        state, reason = states[site]
        if state in ("fetching", "refused") and stuck.bytes_per_s:
            states[site] = "fetching", ""  # the reason is that of an earlier attempt
        elif state == "refused":  # gossip has no other word for a download that is stuck
            states[site] = "fetching", f"its download keeps failing; {reason}"
    rows = {}
    for site, (state, reason) in states.items():
        download = None if state == "ready" else downloads.get(site)
        rows[site] = SiteRow(model=":".join(key), site=site, state=state, reason=reason, download=download)
    for place in model.sites:
        if place.context_tokens:
            rows[place.name].context_tokens = place.context_tokens
    return list(rows.values())


def _with_pending(rows: list[SiteRow], pending: list[PendingModel]) -> list[SiteRow]:
    """Add the sites that load a version or wait for their wave, of which gossip says nothing."""
    known = {(row.model, row.site) for row in rows}
    return rows + [
        SiteRow(model=model, site=row.site, state=row.state, reason=row.reason, download=None)
        for row in pending
        if (model := f"{row.name}:{row.version}", row.site) not in known
    ]


def _print_site_rows(rows: list[SiteRow], nothing: str) -> None:
    def rank(row: SiteRow) -> tuple[object, ...]:
        speed = rank_slowest_first(row.download) if row.download and len(rows) > ROWS_MAX else ()
        return row.state == "ready", row.state in ("loading", "waiting"), speed

    has_contexts = any(row.context_tokens for row in rows)
    cells = []
    for row in sorted(rows, key=rank)[:ROWS_MAX]:
        figures, reason = "", row.reason
        if download := row.download:
            figures = describe_figures(download)
            if reason in ("", BEING_FETCHED) or download.waits_for not in ("", "hours", "retry"):
                reason = explain_download(download)
        context = f"{row.context_tokens:,} tokens" if row.context_tokens else ""
        cells.append((row.model, row.site, row.state, *[context] * has_contexts, figures, reason))
    print_table(("model", "site", "state", *["context"] * has_contexts, "download", "why"), cells, nothing=nothing)
    if len(downloads := [row.download for row in rows if row.download]) > 1:
        print(summarize_downloads(downloads))
    if len(rows) > ROWS_MAX:
        print(f"--json lists all {len(rows)} rows")


def _print_engines(models: list[ListedVersion]) -> None:
    for model in models:
        if (model.deployed or model.sites) and (engine := describe_engine(model)):
            print(clean(f"{model.name}:{model.version} {'is an' if model.base else 'runs in'} {engine}"))


def _print_silent_sites(found: DownloadList) -> None:
    print_unanswered(found.unanswered or (), "no progress is known of")
    if found.unanswered is None and (found.silent or found.not_asked):  # the agent here is older
        print(f"no progress is known of {len(found.silent) + found.not_asked} sites")


def _search_files(client: AdminClient, model: str) -> ModelFileList:
    try:
        return ModelFileList.read(client.get("/1/model-files", model=model))
    except NotFound:  # the agent here is older
        return ModelFileList()


def _print_files(files: list[FileCopies], *, is_detailed: bool) -> None:
    """Name the sites that have a model's files; without details, only where they are too few."""
    for row in [row for row in files if is_detailed or row.lacks_copy][:ROWS_MAX]:
        model, sites = row.model, abridged(row.sites, NAMES_SHOWN_MAX)
        if not row.is_complete:
            text = (
                f"the files of {model} were found at {sites or 'no site'}; not all sites were asked or have responded"
            )
        elif not row.sites:
            text = f"no running site has the files of {model}; start a site that had them, or push the model again"
        elif row.lacks_copy:
            text = f"{sites} has the last copy of {model}; atoll doctor there says why"
        else:
            text = f"the files of {model} are at {sites}"
        print(clean(text))
