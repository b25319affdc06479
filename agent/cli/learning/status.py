"""``atoll learning status``: versions, samples, labels, comparisons and drift, of this site or of all."""

import argparse

from agent.cli.shared.client import Json
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import clean, print_json, print_table
from agent.foundation.errors import AtollError


def status(args: argparse.Namespace) -> int:
    """Print a row for each collecting data set, and then the comparisons; of a fleet, only each site's latest."""
    client = admin_client(args)
    sites, silent = [client.get("/1/own-learning")], {}
    if args.fleet:
        names = {one["name"] for one in client.get("/1/members")["members"] if one["status"] != "left"}
        others = sorted(names - {sites[0]["site"]})
        answers = client.ask_sites(others, "learning") if others else {}
        sites += [one | {"site": name} for name, one in answers.items() if not isinstance(one, AtollError)]
        silent = {name: str(one) for name, one in answers.items() if isinstance(one, AtollError)}
    rows = [{"site": site["site"], **row} for site in sites for row in site["datasets"] if _concerns(row, args.model)]
    if args.json:
        print_json({"datasets": rows, "silent": silent})
        return 0
    print_table(
        ("site", "data set", "serves", "samples", "labels", "model-labelled", "drift"),
        [_cells(row) for row in rows],
        nothing=f"No data set collects{f' for {clean(args.model)}' if args.model else ''}. See docs/train/learning.md.",
    )
    if compared := [(row["site"], one) for row in rows for one in row["comparisons"][: 1 if args.fleet else None]]:
        print()
        keys = ("served", "wins", "losses", "unlabelled", "verdict")
        print_table(
            ("site", "candidate", "against", "wins", "losses", "to label", "verdict"),
            [(site, f"{one['model']}:{one['version']}", *map(one.get, keys)) for site, one in compared],
            nothing="",
        )
    for site, why in (*((site, one["obstacle"]) for site, one in compared if one["obstacle"]), *silent.items()):
        print(clean(f"{site}: {why}"))
    return 0


def _concerns(row: Json, model: str | None) -> bool:
    return not model or model in (row["model"], *(one.partition(":")[0] for one in row["serving"]))


def _cells(row: Json) -> tuple[object, ...]:
    counts = row["samples"], row["labelled"], row["model_labelled"]
    return row["site"], row["dataset"], ", ".join(row["serving"]), *counts, _drift(row["drift"])


def _drift(drift: Json | None) -> str | None:
    if drift is None:
        return None
    if drift["hours_lacking"]:
        return f"needs {drift['hours_lacking']} more hours"
    return f"{'drifting' if drift['since_s'] else 'steady'} ({drift['level']:.2f})"
