"""``atoll publisher``: keys of teams and pipelines, which publish only their own models at their own sites."""

import argparse
import math
import os
from collections.abc import Sequence
from dataclasses import replace

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.cli.login.invite import make_invitation
from agent.cli.shared.catalog_document_submission import load_signer, submit_bodies
from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import abridged, print_json, print_table
from agent.cli.shared.publisher_keys import PublisherDocuments
from agent.cli.shared.reporting import note
from agent.cli.shared.site_queries import list_members
from agent.cli.trust.admins_and_jurisdictions import KEY_BYTES, public_key
from agent.cli.trust.log_files import from_agent
from agent.cli.trust.submitters import is_submitter
from agent.cli.trust.takeover import NAMES_SHOWN_MAX, Step, Takeover, rows_of
from agent.drivers.system.clock import wall_s
from agent.foundation.errors import NotFound, TooOld, UsageError
from agent.logic.identity.invitations import encode_invitation
from agent.logic.identity.publisher_listing import present_holders, publisher_row, publisher_rows
from agent.logic.identity.publisher_scope import describe_scope, why_not_signed
from agent.logic.identity.publishers import (
    KeyHolder,
    find_holder,
    format_time,
    has_expired,
    holders_in,
    may_use_model,
    new_publisher,
)
from agent.logic.identity.reviews import id_of
from agent.wire.catalog_documents import Deployment, ModelVersion
from agent.wire.documents.publisher import Publisher

AHEAD_S_MAX = 100 * 365 * 86_400
"""Documents have no room for much later dates."""


def add(args: argparse.Namespace) -> int:
    """Let a key publish, or invite somebody to make one. The publisher's former key is removed."""
    signer, client = load_signer(args), admin_client(args)
    documents = _read_documents(client)
    former = _holders_named(documents, args.name)
    if args.key is None:
        secret = os.urandom(KEY_BYTES)
        key = Ed25519PrivateKey.from_private_bytes(secret).public_key().public_bytes_raw()
    else:
        secret, key = b"", public_key(args.key).public_bytes_raw()
        if any(holder.key == key and holder.publisher.is_active for holder in former):
            return change(args)
        _check_unused(client, documents, key, args.name)
    terms = _first_terms(args, key, former)
    publisher = _with_options(terms, args, client)
    if former and former[0].publisher.is_active and not former[0].is_invitation:
        _require_same_scope(terms, publisher)
    if has_expired(publisher, int(wall_s() * 1000)):
        raise UsageError(f"the time of {args.name} is over", mend="add --expires 90d, or --expires never")
    invitation = ""
    if secret:
        publisher = replace(publisher, claim_by_s=_from_now(args.ttl, "--ttl"))
        invitation = encode_invitation(replace(make_invitation(client, args.login_at), name=args.name, secret=secret))
    _warn_of_places(client, publisher)

    replaced = [holder for holder in former if holder.publisher.is_active]
    steps = _revoke(args, client, signer, replaced, successor=[publisher])
    _print_terms(args, KeyHolder(publisher, key, id_of(key), is_invitation=bool(secret)), steps, invitation)
    if args.json:
        return 0
    if replaced:
        print("its former key can sign nothing more")
    if invitation:
        print(
            f"next       before {format_time(publisher.claim_by_s)}, run `atoll login` on its machine, and paste this"
        )
        print("           invitation, which works once; send it as you would a password")
        print(invitation)
    else:
        print("next       where the key is: atoll model push FILE --name NAME --admin-key KEY")
    return 0


def change(args: argparse.Namespace) -> int:
    """Change what a publisher may do. What it has signed beyond the new terms stays, in the admin's name."""
    signer, client = load_signer(args), admin_client(args)
    holders = [holder for holder in _find(client, args.name) if holder.publisher.is_active]
    if not holders:
        raise UsageError(
            f"{args.name} was removed", mend=f"atoll publisher add {args.name} --models NAMES adds it again"
        )
    if len(holders) > 1:
        raise UsageError(
            f"{args.name} has {len(holders)} keys",
            why="admins have added it at the same time, or a command was interrupted",
            mend=f"atoll publisher add {args.name} replaces them with one",
        )
    holder = replace(holders[0], publisher=_with_options(holders[0].publisher, args, client))
    steps: list[Step] = []
    if holder != holders[0]:
        _warn_of_places(client, holder.publisher)
        takeover = Takeover(client, {}, [holder.author])
        takeover.is_affected = lambda signed: bool(why_not_signed(holder, signed.document.stamp, signed.body))
        steps = takeover.around(args, signer, lambda: submit_bodies(client, signer, [holder.publisher]))
        _warn_of_orphaned_code(holder.publisher, steps)
        _warn_of_lost_deployments(holder.publisher, steps)
    _print_terms(args, holder, steps)
    return 0


def remove(args: argparse.Namespace) -> int:
    """Let a key publish no more; its models and jobs go on, in the name of the admin who removes it."""
    signer, client = load_signer(args), admin_client(args)
    holders = [holder for holder in _find(client, args.name) if holder.publisher.is_active]
    steps = _revoke(args, client, signer, holders)
    if args.json:
        print_json({"name": args.name, "documents": rows_of(steps)})
    else:
        print(f"{args.name} may no longer publish; resources that are kept: {sum(bool(step.kept) for step in steps)}")
    return 0


def list_all(args: argparse.Namespace) -> int:
    """Print who may publish what."""
    rows = publisher_rows(_read_documents(admin_client(args)), int(wall_s() * 1000))
    if args.json:
        print_json({"publishers": rows})
        return 0
    print_table(
        ("name", "key", "state", "models", "sites", "jobs", "expires"),
        [
            (
                row.name,
                row.id[:16],
                row.state,
                ",".join(row.models),
                row.place,
                "yes" if row.may_submit_jobs else "no",
                format_time(row.expires_at) if row.expires_at else "never",
            )
            for row in rows
        ],
        nothing="Only admins publish models; `atoll publisher add NAME --models PATTERNS` allows others to.",
    )
    return 0


def _read_documents(client: AdminClient) -> PublisherDocuments:
    documents = PublisherDocuments(client)
    if not documents.is_supported:
        raise TooOld("this site's agent knows no publishers", mend="upgrade and restart it, or use an upgraded site")
    return documents


def _holders_named(documents: PublisherDocuments, name: str) -> list[KeyHolder]:
    """Return the keys of a publisher, the active ones first."""
    return [holder for holder in present_holders(documents) if holder.name == name]


def _find(client: AdminClient, name: str) -> list[KeyHolder]:
    if not (holders := _holders_named(_read_documents(client), name)):
        raise NotFound(f"there is no publisher {name}", mend="see atoll publisher list")
    return holders


def _check_unused(client: AdminClient, documents: PublisherDocuments, key: bytes, name: str) -> None:
    """Refuse a key with another role, because the limits would not hold for it."""
    author = id_of(key)
    holder = find_holder(author, holders_in(documents))
    if author in from_agent(client).log.signers():
        owner = "an admin"
    elif is_submitter(client, author):
        owner = "a submitter, whose jobs may publish any model"
    elif holder is not None and (holder.name != name or holder.is_invitation):
        owner = f"the publisher {holder.name}"
    else:
        return
    raise UsageError(f"this is the key of {owner}", mend="have its owner make another: atoll admin key --out FILE")


def _first_terms(args: argparse.Namespace, key: bytes, former: Sequence[KeyHolder]) -> Publisher:
    """A key that replaces another has its terms. Those of a removed key are not revived unasked."""
    fresh = new_publisher(args.name, key, ())
    if former and former[0].publisher.is_active:
        return replace(former[0].publisher, name=fresh.name, key=key, claim_by_s=0)
    if args.models is None:
        raise UsageError(f"say which models {args.name} may publish", mend=f"add --models '{args.name}-*', for example")
    return fresh


def _require_same_scope(former: Publisher, publisher: Publisher) -> None:
    """With other models or sites, the key is probably meant for another team, and must not end the former one."""
    if any({*getattr(former, key)} != {*getattr(publisher, key)} for key in ("models", "sites", "regions", "tiers")):
        raise UsageError(
            f"{former.owner} has a key already, with other permissions",
            why=f"it may {describe_scope(former)}, and a new key would end it",
            mend=f"choose another name; or run `atoll publisher change {former.owner}`, and add a key without options",
        )


def _with_all_names(sites: Sequence[str], client: AdminClient) -> tuple[str, ...]:
    """Deployments may call a renamed site by any of its names, and sites compare them with the key's as text."""
    members = list_members(client) if sites else []
    renamed = ((member.name, *member.aliases) for member in members if member.aliases)
    further = [name for names in renamed if {*names}.intersection(sites) for name in names]
    return tuple(dict.fromkeys((*sites, *further)))


def _with_options(publisher: Publisher, args: argparse.Namespace, client: AdminClient) -> Publisher:
    """As in a push, options about the place replace the former place as a whole."""
    has_place = bool(args.sites or args.regions or args.tiers)
    if has_place and args.everywhere:
        raise UsageError("--everywhere does not go with --sites, --regions or --tiers")
    if has_place or args.everywhere:
        publisher = replace(
            publisher, sites=_with_all_names(args.sites, client), regions=args.regions, tiers=args.tiers
        )
    if args.jobs or args.no_jobs:
        publisher = replace(publisher, may_submit_jobs=args.jobs)
    if args.expires is not None:
        expires_at_s = 0 if math.isinf(args.expires) else _from_now(args.expires, "--expires")
        publisher = replace(publisher, expires_at_s=expires_at_s)
    lists = {name: getattr(args, name) for name in ("models", "uses", "upstreams")}
    return replace(publisher, **{name: given for name, given in lists.items() if given is not None})


def _from_now(duration_s: float, option: str) -> int:
    if not 0 < duration_s <= AHEAD_S_MAX:
        raise UsageError(f"{option} must be between 1s and 100 years")
    return math.ceil(wall_s() + duration_s)


def _warn_of_places(client: AdminClient, publisher: Publisher) -> None:
    members = list_members(client)
    names = {name for member in members for name in (member.name, *member.aliases)}
    unknown = [f"site {site}" for site in publisher.sites if site not in names]
    regions = {member.region for member in members}
    unknown += [f"region {region}" for region in publisher.regions if region not in regions]
    if unknown:
        note(f"atoll: note: the cluster has no {abridged(unknown, NAMES_SHOWN_MAX)} yet")
    if publisher.may_submit_jobs and (publisher.regions or publisher.tiers):
        note("atoll: note: its jobs can train, but publish no model; for that, give it sites only with --sites")


def _warn_of_orphaned_code(publisher: Publisher, steps: Sequence[Step]) -> None:
    bodies = (step.present.body for step in steps)
    code = (body for body in bodies if isinstance(body, ModelVersion) and body.is_publishers_code)
    if names := sorted({version.name for version in code if not may_use_model(publisher, version.name)}):
        note(
            f"atoll: WARNING: the code of {abridged(names, NAMES_SHOWN_MAX)} may call no other model, until a publisher"
            " has its name or an admin pushes a new version"
        )


def _warn_of_lost_deployments(publisher: Publisher, steps: Sequence[Step]) -> None:
    bodies = (step.present.body for step in steps)
    active = (body for body in bodies if isinstance(body, Deployment) and body.is_active)
    if names := sorted(body.model for body in active if may_use_model(publisher, body.model)):
        note(
            f"atoll: WARNING: {publisher.owner} cannot change {abridged(names, NAMES_SHOWN_MAX)} until you deploy"
            " them within its sites"
        )


def _revoke(
    args: argparse.Namespace,
    client: AdminClient,
    signer: Ed25519PrivateKey,
    holders: Sequence[KeyHolder],
    successor: Sequence[Publisher] = (),
) -> list[Step]:
    """Take over the documents of these keys, and remove the keys in one change with adding their successor."""
    bodies = [*successor, *(replace(holder.publisher, is_active=False) for holder in holders)]
    if not holders:
        submit_bodies(client, signer, bodies)
        return []
    admins = from_agent(client).log.signers() if args.review else {}
    takeover = Takeover(client, admins, [holder.author for holder in holders if not holder.is_invitation])
    steps = takeover.around(args, signer, lambda: submit_bodies(client, signer, bodies))
    for text in takeover.warnings(steps):
        note(f"atoll: note: {text}")
    return steps


def _print_terms(args: argparse.Namespace, holder: KeyHolder, steps: Sequence[Step], invitation: str = "") -> None:
    publisher = holder.publisher
    if args.json:
        secret = {"invitation": invitation} if invitation else {}
        print_json(publisher_row(holder, int(wall_s() * 1000)) | secret | {"documents": rows_of(steps)})
        return
    until = f", until {format_time(publisher.expires_at_s)}" if publisher.expires_at_s else ""
    print(f"{holder.name} may {describe_scope(publisher)}{until}")
