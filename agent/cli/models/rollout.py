"""``atoll rollout``: shows, pauses and resumes rollouts; ``apply`` and ``model push`` begin them."""

import argparse
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import replace

from agent.cli.models.catalog_hooks import load_hooks
from agent.cli.models.unmeasured_conditions import list_first_versions
from agent.cli.shared.catalog_document_submission import find_body, load_signer, submit_bodies, unpack_body
from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.download_progress import list_downloads
from agent.cli.shared.download_text import describe_download, summarize_downloads
from agent.cli.shared.incomplete_reports import conclude_report
from agent.cli.shared.model_queries import list_rollouts, suggest_model
from agent.cli.shared.output import ROWS_MAX, abridged, clean, print_json, span
from agent.cli.shared.reporting import note
from agent.cli.shared.wave_tables import LATE_SHOWN_MAX, describe_check, print_checks, print_hold_hint, print_progress
from agent.foundation.errors import NotFound, UsageError
from agent.foundation.fleet_answers import merge_unanswered
from agent.logic.catalog.rollout import continued, is_rollout, with_waiver
from agent.logic.catalog.rollout_conditions import find_required
from agent.logic.catalog.rollout_history import find_unproven, is_revert, is_same_change
from agent.wire.answers.catalog import DocumentHistory
from agent.wire.answers.rollouts import ModelRollout, RolloutList
from agent.wire.answers.site_download import Download
from agent.wire.answers.waves import WaveSite
from agent.wire.catalog_documents import ATTEMPT_BITS, Body, Deployment, FleetSettings, Key, Rollout


def status(args: argparse.Namespace) -> int:
    """Print each rollout: its waves, what each site reports, and why this site is where it is."""
    client = admin_client(args)
    rows = RolloutList.read(client.get("/1/rollouts", model=args.model or "", reasons="1")).rollouts
    if args.model and not rows:
        raise _no_rollout(client, args.model)
    first_versions = [] if args.model else list_first_versions(client, "")
    unanswered = merge_unanswered(row.unanswered for row in rows)
    if args.json:
        more = {"without_waves": first_versions} if first_versions else {}
        print_json({"rollouts": rows, "unanswered": unanswered, **more})
        return conclude_report(unanswered)
    if not rows:
        print("There are no rollouts.")
    for row in rows:
        _print_rollout(row)
        if row.established != row.version and not row.is_stopped:
            _print_downloads(list_downloads(client, "model", row.model, row.version))
    for first in first_versions:
        print(f"{clean(first.model)}: version {clean(first.version)} was deployed without waves")
        print_checks(first.checks)
    return conclude_report(unanswered)


def pause(args: argparse.Namespace) -> int:
    """Start no further sites."""
    return _change(args, is_paused=True)


def resume(args: argparse.Namespace) -> int:
    """Go on after a pause; ``--again``: after a failure, from the first wave."""
    return _change(args, is_paused=False)


def continue_rollouts(client: AdminClient, wanted: Mapping[Key, Body], present: Mapping[Key, Body]) -> dict[Key, Body]:
    """Add the version that serves until then to each deployment with waves."""
    found = dict(wanted)
    for key, body in wanted.items():
        if isinstance(body, Deployment) and body.rollout is not None:
            former = present.get(key)
            former = former if isinstance(former, Deployment) else None
            established = _established(client, former)
            number = secrets.randbits(ATTEMPT_BITS)
            deployment = _waive_revert(client, continued(body, former, established, number))
            _warn_of_second_try(client, deployment, former)
            found[key] = note_outcome(client, deployment, former)
    return found


def _warn_of_second_try(client: AdminClient, wanted: Deployment, present: Deployment | None) -> None:
    if present is None or present.version == wanted.version or not is_rollout(wanted):
        return
    rows = DocumentHistory.read(client.get("/1/documents/history", kind="deployment", name=wanted.model)).history
    unproven = find_unproven([unpack_body(row.body) for row in rows])
    if any(is_same_change(former, wanted) for former in unproven):
        note(
            f"atoll: WARNING: {wanted.model}:{wanted.version} did not pass an earlier rollout. Unless the rollout sets"
            " error_rate_max or requests_min, it can now pass without a single request."
        )


def _waive_revert(client: AdminClient, wanted: Deployment) -> Deployment:
    """A return to an earlier version keeps its waves, but must not leave a bad one serving for lack of measurements."""
    if not (wanted.rollout and is_rollout(wanted) and find_required(wanted.rollout)):
        return wanted
    rows = DocumentHistory.read(client.get("/1/documents/history", kind="deployment", name=wanted.model)).history
    if is_revert([unpack_body(row.body) for row in rows], wanted.version):
        return with_waiver(wanted, wanted.version, wanted.rollout.previous)
    return wanted


def note_outcome(client: AdminClient, wanted: Body, present: Body | None) -> Body:
    """Record in a new document whether the one that it replaces has passed, which the sites then forget."""
    if not isinstance(wanted, Deployment | FleetSettings) or present is None or is_same_change(present, wanted):
        return wanted
    is_unproven = _is_unproven(client, present)
    if is_unproven == wanted.replaces_unproven:
        return wanted
    return replace(wanted, replaces_unproven=is_unproven)


def _is_unproven(client: AdminClient, present: Body) -> bool:
    if isinstance(present, Deployment) and present.rollout and is_rollout(present):
        return _established(client, present) == present.rollout.previous
    return any(hooks.is_unproven(client, present) for hooks in load_hooks())


def _established(client: AdminClient, present: Deployment | None) -> str:
    """The last version that was rolled out completely, as far as this site knows."""
    if present is None or not present.is_active:
        return ""
    if present.rollout is None:
        return present.version
    rows = list_rollouts(client, present.model)
    return rows[0].established if rows else present.version


def _no_rollout(client: AdminClient, model: str) -> NotFound:
    deployment = find_body(client, Deployment, "deployment", model)
    if deployment and deployment.is_active and deployment.rollout:
        why = "its rollout settings are applied, and a rollout begins with the next version"
        for row in list_first_versions(client, model):
            why += f"; version {row.version}, {describe_check(row.checks[0])}"
        return NotFound(f"{model!r} has no rollout yet", why=why, mend="push that version, or let a job publish it")
    if deployment is None and (mend := suggest_model(client, model)):
        return NotFound(f"there is no model {model!r}", mend=mend)
    return NotFound(
        f"{model!r} has no rollout", mend=f"write [deployment.{model}.rollout], apply it, then publish the next version"
    )


def _change(args: argparse.Namespace, *, is_paused: bool) -> int:
    client = admin_client(args)
    body = find_body(client, Deployment, "deployment", args.model)
    rows = list_rollouts(client, args.model)
    if not rows or body is None:
        raise _no_rollout(client, args.model)
    terms, version = body.rollout, clean(rows[0].version)  # it may be that of a job
    assert isinstance(terms, Rollout)
    if not is_paused and args.again:
        terms = replace(terms, attempt=secrets.randbits(ATTEMPT_BITS))
    elif not is_paused and rows[0].is_stopped:
        raise UsageError(
            f"the rollout of {args.model}:{version} has failed",
            why=rows[0].here.reason,
            mend="push a corrected version, or try this one again with --again",
        )
    changed = replace(body, rollout=replace(terms, is_paused=is_paused))
    is_waived = not is_paused and args.unmeasured
    if is_waived:
        changed = with_waiver(changed, rows[0].version, rows[0].previous)
    if changed != body:
        submit_bodies(client, load_signer(args), [changed])
    if args.json:
        print_json({"model": body.model, "version": version, "is_paused": is_paused})
    elif is_waived:
        print(f"{args.model}:{version} may pass unmeasured; a condition that is measured and fails still stops it")
    elif changed == body:
        word = "paused already" if is_paused else "not paused"
        print(f"the rollout of {args.model}:{version} is {word}")
    else:
        word = "is paused" if is_paused else "starts again" if args.again else "continues"
        print(f"the rollout of {args.model}:{version} {word}")
    return 0


def _print_rollout(row: ModelRollout) -> None:
    terms = row.terms
    paused = ", paused" if terms.is_paused else ""
    version, previous = clean(row.version), clean(row.previous)
    print(f"{clean(row.model)}: version {version} in place of {previous}{paused}")
    print(f"  each site tries it for {span(terms.observe_s)}; conditions: {_conditions(row)}")
    print_progress(
        row,
        ("stage", "requests", "errors", "p99", "failed condition"),
        lambda site: (site.stage, *_format_counts(site), site.gate or "-"),
    )
    names_by_reason: dict[str, list[str]] = {}
    for site in (site for wave in row.waves for site in wave if site.reason):
        names_by_reason.setdefault(site.reason, []).append(clean(site.name))
    for reason, names in [*names_by_reason.items()][:ROWS_MAX]:
        print(f"  {abridged(names, LATE_SHOWN_MAX)}: {clean(reason)}")
    if any(site.stage == "withheld" for wave in row.waves for site in wave):
        print("  withheld: that site does not respond, or this one is outside the residency of its samples")
    print_hold_hint(row, f"atoll rollout resume {clean(row.model)}")


def _print_downloads(rows: Sequence[Download]) -> None:
    if len(rows) > LATE_SHOWN_MAX:
        print(f"  {summarize_downloads(rows)}; the slowest:")
    for row in rows[:LATE_SHOWN_MAX]:
        print(f"  {clean(row.site)} has {describe_download(row)}")


def _format_counts(site: WaveSite) -> tuple[str, str, str]:
    """Return requests, errors and p99. Other sites round them down until their rollout is over."""
    is_other = site.presence != "this site"
    if is_other and not site.requests and site.stage in ("ended", "stopped"):
        return "-", "-", "-"  # releases before 0.5 no longer report them
    more = "+" if is_other and site.stage in ("trying", "passed") else ""
    requests, errors = (f"{count}{more}" if count else "0" for count in (site.requests, site.errors))
    return requests, errors, f"{site.p99_ms}{more} ms" if site.p99_ms else "-"


def _conditions(row: ModelRollout) -> str:
    terms = row.terms
    loads = "it loads and passes its smoke test"
    if "checks" in row and not any(check.condition == "golden" for check in row.checks):
        loads = "it loads (it has no smoke test)"
    conditions = [loads, f"errors <= {terms.error_rate_max:.2%}"]
    if terms.p99_ms_max:
        conditions.append(f"p99 <= {terms.p99_ms_max:g} ms")
    if terms.p99_ratio_max:
        conditions.append(f"p99 <= {terms.p99_ratio_max:g} x the previous version's")
    if terms.accuracy_min:
        how = f" (column {clean(terms.target)})" if terms.target else ""
        conditions.append(f"accuracy >= {terms.accuracy_min:g} on {terms.holdout}{how}")
    if terms.better_on:
        metric = f" by {clean(terms.metric)}" if terms.metric else ""
        conditions.append(f"better than the site's own version on {clean(terms.better_on)}{metric}")
    if terms.loss_budget:
        conditions.append(f"a lead is enough within a loss budget of {terms.loss_budget:g} points")
    if terms.requests_min:
        conditions.append(f"{terms.requests_min} requests in each wave")
    return ", ".join(conditions)
