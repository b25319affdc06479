"""Tables of the cluster: ``atoll members``, ``atoll peers`` and ``atoll model list``."""

import argparse
from collections.abc import Sequence
from dataclasses import asdict

from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.model_queries import describe_engine
from agent.cli.shared.output import ROWS_MAX, abridged, clean, print_json, print_table, rounded, size, span
from agent.daemon.api.site_listing import STATUSES, SiteFilter
from agent.drivers.system.clock import wall_s
from agent.wire.answers.members import MemberRow, Members, Peers
from agent.wire.answers.models import ListedVersion, ModelAtSite, ModelList
from agent.wire.model_kinds import FOLDER_KINDS

NAMES_MAX = 3


def read_members(client: AdminClient, args: argparse.Namespace) -> Members:
    """Return the sites that ``atoll members`` asks for, or ``regions`` if they are too many for a person."""
    wanted = SiteFilter(args.region or "", args.status or "", args.find or "")
    is_whole = args.json or args.all or wanted != SiteFilter()
    answer = Members.read(client.get("/1/members", **asdict(wanted), rows_max="" if is_whole else str(ROWS_MAX)))
    if not answer.regions:
        answer.members = wanted.apply(answer.members)  # older agents send all
    return answer


def members(args: argparse.Namespace) -> int:
    """Print the sites of the cluster; in a large cluster, only their numbers by region."""
    answer = read_members(admin_client(args), args)
    if answer.regions:
        _print_regions(answer)
        return 0
    if args.json:
        print_json(answer)
        return 0
    print_table(
        (
            "site",
            "name",
            "tier",
            "region",
            "jurisdiction",
            "status",
            "rtt ms",
            "load",
            "connection",
            "address",
            "heard",
            "serving",
        ),
        [
            (
                row.site[:8],
                row.name + (" (here)" if row.self_ else ""),
                row.tier,
                row.region,
                row.jurisdiction,
                "unreachable" if _is_unreachable(row) else row.status,
                ("~" if row.rtt_is_estimated else "") + rounded(row.rtt_ms, 1),
                rounded(row.load, 2),
                _connection(row),
                row.address or row.endpoint,
                _heard(row),
                row.serving,
            )
            for row in answer.members
        ],
        nothing="No site matches." if args.region or args.status or args.find else "No members.",
        optional=("tier", "load", "site", "region", "jurisdiction", "serving"),
    )
    for row in answer.members:
        if _is_unreachable(row):
            whom = "other sites cannot call this one" if row.self_ else "it cannot be called"
            print(f"{clean(row.name)}: {whom}: {clean(row.unreachable)}")
        if row.away:
            print(f"{clean(row.name)}: {clean(row.away)}")
    return 0


def _print_regions(answer: Members) -> None:
    states = (*STATUSES, "unreachable")
    regions = answer.regions
    print_table(
        ("region", "jurisdictions", "sites", *states),
        [
            (
                row.region,
                abridged(row.jurisdictions, NAMES_MAX),
                row.sites,
                *(row.states.get(state, 0) for state in states),
            )
            for row in regions
        ],
        nothing="",
    )
    sums = ((sum(row.states.get(state, 0) for row in regions), state) for state in states)
    print(f"{answer.total} sites: {', '.join(f'{count} {state}' for count, state in sums if count)}")
    print("To list sites, add --region NAME, --status dead, --find TEXT, or --all.")


def _connection(row: MemberRow) -> str:
    """Describe how a member is reached; an agent of an older release does not report that."""
    if row.self_ and row.homes:
        return f"home relays: {', '.join(row.homes)}"
    return f"relayed by {row.via}" if row.via else row.connection


def _heard(row: MemberRow) -> str:
    at = row.last_heard_at
    return "" if at is None else f"{span(max(wall_s() - at, 0.0))} ago"


def peers(args: argparse.Namespace) -> int:
    """Print how other sites were looked for, and with ``--why`` what came of it."""
    answer = Peers.read(admin_client(args).get("/1/peers"))
    if args.json:
        print_json(answer)
        return 0
    columns = ["source", "target", "name", "outcome", "cause", "last", "tries"]
    if args.why:
        columns += ["details", "try"]
    rows = []
    for row in answer.peers:
        cells = [
            row.source,
            row.target,
            row.name or (row.site or "")[:8],
            row.outcome,
            row.cause,
            "never" if row.last_at is None else f"{span(wall_s() - row.last_at)} ago",
            row.attempts,
        ]
        words = "" if row.reason == row.cause else row.reason
        rows.append([*cells, words, row.mend] if args.why else cells)
    print_table(
        columns,
        rows,
        nothing="This site has not searched for others: mDNS is off and there are no seeds"
        " (see [discovery] in the settings).",
    )
    return 0


def models(args: argparse.Namespace) -> int:
    """Print the model versions and where each is ready."""
    answer = ModelList.read(admin_client(args).get("/1/models"))
    if args.json:
        print_json(answer)
        return 0
    # GGUF models alone keep the columns that they had in 0.5.
    has_engines = any(row.base or row.engine in FOLDER_KINDS for row in answer.models)
    print_table(
        ("model", "version", "default", "size", "residency", "digest", *["engine"] * has_engines, "sites"),
        [
            (
                row.name,
                row.version,
                row.deployed,
                size(row.bytes),
                row.residency or "anywhere",
                row.digest[:12],
                *[row.engine or describe_engine(row)] * has_engines,
                _places(row.sites) or _why_nowhere(row),
            )
            for row in answer.models
        ],
        nothing="No models; `atoll model push` publishes one.",
    )
    return 0


def _why_nowhere(version: ListedVersion) -> str:
    if version.is_retired:
        return "retired"
    return "loaded on request" if version.deployed and version.follows_demand else ""


def _is_unreachable(row: MemberRow) -> bool:
    """Whether the site is alive but no request reaches it; agents of older versions do not report it."""
    return row.status != "dead" and bool(row.unreachable)


def _places(sites: Sequence[ModelAtSite]) -> list[str]:
    """List each site with its state; if there are many, the number in each state and some sites that are not ready."""
    if len(sites) <= ROWS_MAX:
        return [_place(site) for site in sites]
    states: dict[str, list[str]] = {}
    for site in sites:
        states.setdefault(_state(site), []).append(site.name)
    return [
        f"{len(names)} {state}" + ("" if state in ("ready", "ready on gpu") else f" ({abridged(names, NAMES_MAX)})")
        for state, names in sorted(states.items())
    ]


def _place(site: ModelAtSite) -> str:
    reason = site.reason or site.fallback
    return f"{site.name} {_state(site)}" + (f" ({reason})" if reason else "")


def _state(site: ModelAtSite) -> str:
    """With the device, unless that is the CPU as intended."""
    device = site.device
    return f"{site.state} on {device}" if device not in ("", "cpu") else site.state
