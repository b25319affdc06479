"""``atoll enrol key``: keys with which many machines can ask to become sites."""

import argparse
import sys
from dataclasses import replace

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.cli.shared.catalog_document_submission import find_body, load_signer, submit_bodies
from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.incomplete_reports import conclude_report
from agent.cli.shared.output import clean, print_json, print_table, utc
from agent.drivers.system.clock import wall_s
from agent.foundation.errors import NotFound, Refused, UsageError
from agent.foundation.private_addresses import is_private
from agent.logic.identity.claims import check_place
from agent.logic.identity.enrolment.admissions import check_pattern, revocation_of
from agent.logic.identity.enrolment.requests import PrivateEnrolmentKey, encode_key
from agent.logic.identity.join_tokens import check_terms
from agent.logic.identity.jurisdiction_parsing import parse_jurisdiction
from agent.wire.answers.enrolment import Enrolment
from agent.wire.catalog_documents import ENROLMENT, EnrolmentKey

ENDED = ("revoked", "admin removed")
"""States in which a key never admits a machine again."""
TTL_S = (60.0, 3650 * 86_400.0)


def create(args: argparse.Namespace) -> int:
    """Publish the terms of a new key, and print its private half."""
    names, roles = args.names or f"{args.name}-*", tuple(dict.fromkeys(args.roles))
    check_pattern(names)
    expires_at_s = _expiry(args.ttl)
    signer, client = load_signer(args), admin_client(args)
    cluster = read_enrolment(client)
    jurisdiction = parse_jurisdiction(args.jurisdiction, cluster.zones)
    tier = check_place(args.name, args.region, args.tier, jurisdiction, roles)
    check_terms(jurisdiction, cluster.jurisdictions, int(args.life))
    if _state(cluster, args.name) not in (None, *ENDED):
        raise UsageError(
            f"there is an enrolment key {args.name} already",
            mend=f"choose another name, or revoke it: atoll enrol key revoke {args.name}",
        )
    if not (seeds := tuple((host, port) for host, port in cluster.addresses)):
        raise Refused(
            "no machine could use the key",
            why="this site knows no issuer that can be called",
            mend="make a site that can be called an issuer: atoll issuer add NAME",
        )
    secret = Ed25519PrivateKey.generate()
    terms = EnrolmentKey(
        ENROLMENT,
        args.name,
        secret.public_key().public_bytes_raw(),
        names,
        args.region,
        tier,
        jurisdiction,
        roles,
        args.limit,
        expires_at_s,
        args.accept_all,
        int(args.life),
        addresses=seeds,
    )
    submit_bodies(client, signer, [terms])
    text = encode_key(PrivateEnrolmentKey(bytes.fromhex(cluster.cluster), secret.private_bytes_raw(), seeds))
    warn_of_issuers(cluster)
    if all(is_private(host) for host, _ in seeds):
        print(
            "note: the key has only private addresses; for machines in other networks, set [listen] announce"
            " at an issuer first",
            file=sys.stderr,
        )
    if args.json:
        print_json({"key": text, "name": args.name, "expires_at": expires_at_s})
        return 0
    print(text)
    if sys.stdout.isatty():
        then = "becomes a site" if args.accept_all else "waits in `atoll enrol list`"
        print(
            f"Put this into /etc/atoll/join.token of your image. Each machine that boots from it {then}.\n"
            f"The key admits {args.limit} machines until {utc(expires_at_s)}, and is shown only now.",
            file=sys.stderr,
        )
    return 0


def change(args: argparse.Namespace) -> int:
    """Change a key's limit or expiry."""
    if args.limit is None and args.ttl is None:
        raise UsageError("nothing is to be changed", mend="give --limit or --ttl")
    signer, client = load_signer(args), admin_client(args)
    known = _known(client, args.name)
    if (state := _state(read_enrolment(client), args.name)) in ENDED:
        what = "is revoked" if state == "revoked" else "was made by an admin who is removed"
        raise Refused(f"the enrolment key {args.name} {what}", mend="create a new one")
    expires_at_s = known.expires_at_s if args.ttl is None else _expiry(args.ttl)
    changed = replace(known, limit=args.limit or known.limit, expires_at_s=expires_at_s)
    submit_bodies(client, signer, [changed])
    if args.json:
        print_json({"name": args.name, "limit": changed.limit, "expires_at": expires_at_s})
    else:
        print(f"{args.name} admits {changed.limit} machines in all, until {utc(expires_at_s)}")
    return 0


def revoke(args: argparse.Namespace) -> int:
    """Let a key admit no more machines."""
    signer, client = load_signer(args), admin_client(args)
    if (known := _known(client, args.name)).is_active:
        submit_bodies(client, signer, [revocation_of(known), replace(known, is_active=False)])
    warn_of_issuers(read_enrolment(client))
    if args.json:
        print_json({"name": args.name})
    else:
        print(f"{args.name} admits no more machines, as soon as the issuers hear of it; its sites stay")
    return 0


def list_all(args: argparse.Namespace) -> int:
    """Print the keys."""
    cluster = read_enrolment(admin_client(args))
    warn_of_issuers(cluster)
    for row in cluster.keys_:
        if row.state == "unreachable":
            places = ", ".join(f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in row.addresses)
            print(
                f"warning: no running site announces an address of the key {clean(row.name)} ({clean(places)});"
                " give one of them to a site, or put a new key into the images",
                file=sys.stderr,
            )
    if args.json:
        print_json({"keys": cluster.keys_, "unanswered": cluster.unanswered})
        return conclude_report(cluster.unanswered)
    print_table(
        ("name", "state", "used", "limit", "expires", "names", "place", "machines"),
        [
            (
                row.name,
                row.state,
                row.used,
                row.limit,
                utc(row.expires_at),
                row.names,
                (row.region, row.tier, row.jurisdiction),
                "are accepted" if row.accepts_all else "wait",
            )
            for row in cluster.keys_
        ],
        nothing="There is no enrolment key; `atoll enrol key create` makes one.",
    )
    return conclude_report(cluster.unanswered)


def read_enrolment(client: AdminClient) -> Enrolment:
    """Return the cluster's enrolment keys and issuers."""
    return Enrolment.read(client.get("/1/enrolment"))


def warn_of_issuers(cluster: Enrolment) -> None:
    """Name the issuers that do not answer: they may admit machines that nobody here knows of."""
    for issuer in cluster.issuers:
        if issuer.problem:
            print(f"warning: the issuer {clean(issuer.problem)}", file=sys.stderr)


def _state(cluster: Enrolment, name: str) -> str | None:
    return next((key.state for key in cluster.keys_ if key.name == name), None)


def _known(client: AdminClient, name: str) -> EnrolmentKey:
    if (known := find_body(client, EnrolmentKey, ENROLMENT, name)) is None:
        raise NotFound(f"there is no enrolment key {name}", mend="see atoll enrol key list")
    return known


def _expiry(ttl_s: float) -> int:
    if not TTL_S[0] <= ttl_s <= TTL_S[1]:
        raise UsageError(
            f"an enrolment key cannot be valid for {ttl_s:.0f} seconds",
            why="1 minute is the least and 10 years are the most",
        )
    return int(wall_s() + ttl_s)
