"""``atoll token create``: tokens, with each of which one site may join."""

import argparse
import sys
from typing import Any

from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.csv_tables import csv_text
from agent.cli.shared.output import abridged, clean, print_json, span
from agent.cli.shared.site_queries import list_members
from agent.cli.shared.standard_streams import report
from agent.foundation.errors import NotFound, UsageError
from agent.wire.answers.enrolment import Enrolment
from agent.wire.answers.members import MemberRow
from agent.wire.answers.trust import CreatedToken, CreatedTokens, RootCertificate

PLACE = ("region", "tier", "jurisdiction")
WRONG_USAGE = 2
NAMED_MAX = 5


def create_token(args: argparse.Namespace) -> int:
    """Print a token that admits one site, once."""
    if args.recover:
        _take_former_claims(args)
    if vars(args)["from"] is not None:
        return _create_many(args)
    if missing := [f"--{option}" for option in ("name", *PLACE) if vars(args)[option] is None]:
        what = f"the following arguments are required: {', '.join(missing)}"
        report(UsageError(what, mend="give them, or a table with --from FILE"), as_json=args.json)
        return WRONG_USAGE
    client = admin_client(args)
    living = [row.site[:8] for row in _living(client) if row.name == args.name]
    site = {option: vars(args)[option] for option in ("name", *PLACE, "roles")}
    if args.recover:
        site["is_for_recovery"] = True
    answer = CreatedToken.read(client.post("/1/tokens", site | _times(args)))
    if warning := answer.warning:
        print(f"warning: {clean(warning)}", file=sys.stderr)
    if args.json:
        print_json(answer)
        return 0
    print(answer.token)
    if living:
        print(
            f"note: {args.name} ({', '.join(living)}) is alive now; a site that joins"
            " with this token replaces it permanently",
            file=sys.stderr,
        )
    if sys.stdout.isatty():
        print(
            f"Within {span(args.ttl)}, run this on the machine that will be {args.name}:\n"
            f"  atoll {'recover' if args.recover else 'join'} TOKEN\n"
            "Whoever has the token can take that name; it works once.",
            file=sys.stderr,
        )
    return 0


def _take_former_claims(args: argparse.Namespace) -> None:
    """Fill in the options that were not given from the site's latest certificate."""
    from agent.cli.shared.site_questions import SiteAsker  # noqa: PLC0415 - loads cryptography
    from agent.logic.identity.certificates import read_passport  # noqa: PLC0415 - the same
    from agent.wire.membership_records import CertificateChain  # noqa: PLC0415 - only for this option
    from agent.wire.messagepack_codec import unpack  # noqa: PLC0415 - the same
    from agent.wire.questions import NAMESAKES  # noqa: PLC0415 - the same

    if args.name is None:
        raise UsageError("--recover needs --name", mend="name the lost site")
    passports = SiteAsker(args, None).ask(NAMESAKES, NAMESAKES.arguments(name=args.name)).passports
    if not passports and all(vars(args)[option] for option in PLACE):
        return
    if not passports:
        mend = "check the name with atoll members; for a revoked site, add --region, --tier and --jurisdiction"
        raise NotFound(f"this site remembers no other site called {args.name}", mend=mend)
    root = bytes.fromhex(RootCertificate.read(admin_client(args).get("/1/root-certificate")).certificate)
    claims = read_passport(unpack(CertificateChain, bytes.fromhex(passports[0])), root).claims
    for option in (*PLACE, "roles"):
        setattr(args, option, getattr(args, option) or getattr(claims, option))
    args.life = args.life or claims.life_s


def _create_many(args: argparse.Namespace) -> int:
    """Print a table with a token for each site of a table; if one row is wrong, none is created."""
    from agent.cli.trust.site_table import read_sites  # noqa: PLC0415 - the list of countries

    client = admin_client(args)
    defaults = {option: vars(args)[option] or "" for option in PLACE} | {"roles": " ".join(args.roles)}
    sites = read_sites(vars(args)["from"], defaults, Enrolment.read(client.get("/1/enrolment")).zones)
    answer = CreatedTokens.read(client.post("/1/tokens/many", {"sites": [site | _times(args) for site in sites]}))
    rows = [site | {"token": token} for site, token in zip(sites, answer.tokens, strict=True)]
    if warning := answer.warning:
        print(f"warning: {clean(warning)}", file=sys.stderr)
    if living := sorted({row.name for row in _living(client)} & {site["name"] for site in sites}):
        print(
            f"note: a site that joins with the token for {abridged(living, NAMED_MAX)} permanently"
            " replaces the one that is alive now",
            file=sys.stderr,
        )
    if args.json:
        print_json({"tokens": rows})
        return 0
    columns = ("name", *PLACE, "roles", "token")
    cells = ([(row | {"roles": " ".join(row["roles"])})[column] for column in columns] for row in rows)
    print(csv_text(columns, cells), end="")
    return 0


def _living(client: AdminClient) -> list[MemberRow]:
    rows = list_members(client)
    return [row for row in rows if row.status in ("alive", "draining", "suspect")]


def _times(args: argparse.Namespace) -> dict[str, Any]:
    return {"ttl_s": args.ttl, "life_s": int(args.life)}
