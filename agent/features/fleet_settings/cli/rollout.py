"""``atoll settings status``, ``pause`` and ``resume``; ``atoll apply`` begins the rollouts."""

import argparse
import secrets
from dataclasses import replace

from agent.cli.shared.catalog_document_submission import find_body, load_signer, submit_bodies
from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.incomplete_reports import conclude_report
from agent.cli.shared.output import clean, print_json
from agent.cli.shared.wave_tables import print_hold_hint, print_progress, print_window_hint
from agent.features.fleet_settings.logic.answers import SettingsRollout, SettingsRollouts
from agent.foundation.errors import NotFound, UsageError
from agent.foundation.fleet_answers import merge_unanswered
from agent.logic.catalog.settings_documents import SETTINGS, with_attempt, with_waiver
from agent.wire.catalog_documents import ATTEMPT_BITS, FleetSettings


def list_rollouts(client: AdminClient, **query: str) -> list[SettingsRollout]:
    """Return the rollouts of all documents, or of that with a ``name``. ``reasons`` and ``warnings`` add those."""
    return SettingsRollouts.read(client.get("/1/settings/rollouts", **query)).documents


def status(args: argparse.Namespace) -> int:
    """Print each document's waves, and what each site reports."""
    rows = list_rollouts(admin_client(args), name=args.name or "", reasons="1", warnings="1")
    if args.name and not rows:
        raise _unknown(args.name)
    unanswered = merge_unanswered(row.unanswered for row in rows)
    if args.json:
        print_json({"documents": rows, "unanswered": unanswered})
        return conclude_report(unanswered)
    if not rows:
        print("The catalog has no settings; see docs/operate/fleet-settings.md.")
    for row in rows:
        states = {
            "withdrawn": not row.is_active,
            "paused": row.is_paused,
            "stopped by a failure": row.is_stopped,
            "signed by a removed admin, so sites drop it until it is applied again": not row.is_signed,
        }
        print(", ".join([f"settings.{row.name}", *(text for text, is_so in states.items() if is_so)]))
        for warning in row.warnings:
            print(f"  WARNING: {clean(warning)}")
        print_progress(row, ("stage", "why"), lambda site: (site.stage, clean(site.reason)))
        print_hold_hint(row, f"atoll settings resume {row.name}")
        print_window_hint(row, f"atoll settings resume {row.name} --now")
    return conclude_report(unanswered)


def pause(args: argparse.Namespace) -> int:
    """Start no further sites."""
    return _change(args, is_paused=True, is_again=False)


def resume(args: argparse.Namespace) -> int:
    """Go on after a pause; ``--again``: after a failure, from the first wave."""
    return _change(args, is_paused=False, is_again=args.again)


def _change(args: argparse.Namespace, *, is_paused: bool, is_again: bool) -> int:
    client = admin_client(args)
    if (body := find_body(client, FleetSettings, SETTINGS, args.name)) is None:
        raise _unknown(args.name)
    (row,) = list_rollouts(client, name=args.name)
    if not row.is_signed:
        raise UsageError(
            f"settings.{args.name} was signed by an admin who has been removed",
            why="signing it again would bring it into effect",
            mend=f"read it (atoll get settings {args.name}), and apply it if it is right",
        )
    if row.is_stopped and not (is_paused or is_again):
        raise UsageError(
            f"the rollout of settings.{args.name} has failed",
            why="`atoll settings status` says where and why",
            mend="apply a corrected resource, or try this one again with --again",
        )
    changed = replace(body, rollout=replace(body.rollout, is_paused=is_paused))
    if is_again:
        changed = with_attempt(changed, secrets.randbits(ATTEMPT_BITS))
    if not is_paused and args.now:
        changed = with_attempt(changed, changed.rollout.attempt, is_urgent=True)
    if not is_paused and args.unmeasured:
        changed = with_waiver(changed)
    if changed != body:
        submit_bodies(client, load_signer(args), [changed])
    word = "is paused" if is_paused else "starts again" if is_again else "continues"
    if args.json:
        print_json({"name": body.name, "is_paused": is_paused})
    else:
        print(f"the rollout of settings.{body.name} {word}")
    return 0


def _unknown(name: str) -> NotFound:
    return NotFound(f"the catalog has no settings.{name}", mend="atoll get settings shows what there is")
