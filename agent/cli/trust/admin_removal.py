"""``atoll admin remove``, ``atoll admin adopt`` and ``atoll trust import``: an admin goes, and the documents stay."""

import argparse
import sys
from collections.abc import Collection, Sequence

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.cli.shared.catalog_document_submission import admin_key_path, load_signer, submit_bodies, unpack_body
from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import abridged, print_json
from agent.cli.shared.publisher_keys import PublisherDocuments
from agent.cli.shared.removal_warnings import NAMES_SHOWN_MAX, warn_first
from agent.cli.trust.admins_and_jurisdictions import find_admin
from agent.cli.trust.log_changes import append_entry, print_result, write_entry
from agent.cli.trust.log_files import VerifiedTrustLog, from_agent, load_log, open_root, read_entries, submit
from agent.cli.trust.takeover import Step, Takeover, print_steps, rows_of, with_kept_reviews
from agent.drivers.system.clock import wall
from agent.foundation.errors import ConfigError, Refused, UsageError
from agent.foundation.ids import short
from agent.logic.identity.admin_names import admin_title
from agent.logic.identity.certificates import key_id
from agent.logic.identity.publishers import as_unlimited, list_holders
from agent.logic.identity.trust_log import TrustLog
from agent.logic.identity.trust_log_entries import RemoveAdmin, read_entry
from agent.logic.identity.trust_log_signing import sign_entry
from agent.wire.answers.catalog import Documents
from agent.wire.catalog_documents import Submitter
from agent.wire.documents.publisher import KeyClaim, Publisher

_BY_THE_ROOT = (
    "no other admin's key is at hand, so the root key signs the resources. Sites of earlier releases do not accept"
    " that: if there are any, run `atoll admin adopt --admin-key FILE` before they restart"
)


def remove(args: argparse.Namespace) -> int:
    """Take over what an admin's key has signed, and let it sign nothing more."""
    client = admin_client(args)
    known = load_log(args, client)
    admin = _find(args, known.log)
    fields: dict[str, object] = {"admin": admin.hex()}
    done = f"{admin_title(admin, known.log.admin_names())} may no longer sign"
    if args.out is not None or args.log is not None:
        if args.review is not None or args.dry_run:
            raise UsageError(
                "the key's resources are listed where the removal is imported",
                mend="leave out --review and --dry-run here; `atoll trust import` takes --review",
            )
        entry = sign_entry(known.log, RemoveAdmin(admin), open_root(args).private_key, wall())
        text = f"when this is imported: {done}; the import needs another admin's key to keep the resources"
        return write_entry(args, entry, text, fields)
    takeover = _takeover(client, known.log, {admin})
    signer = None if args.dry_run else _other_admin(args, known.log, {admin})
    steps = _planned(args, takeover)
    if args.dry_run:
        text = f"admin {admin.hex()[:8]} has signed {len(steps)} resources; nothing was changed"
        return print_result(args, known, text, {**fields, "documents": rows_of(steps)})
    warn_first(args, _out_of_reach(known) + [_BY_THE_ROOT] * bool(steps and signer is None))
    root = open_root(args).private_key

    def sign(now_known: VerifiedTrustLog) -> bytes:
        return sign_entry(now_known.log, RemoveAdmin(admin, is_taken_over=True), root, wall())

    sign(known)  # a frozen log must stop the command before it has changed anything
    _carry_out(client, takeover, signer or root, steps)
    known = append_entry(client, known, sign)
    steps += takeover.finish(args, signer or root, steps)
    _warn(takeover.warnings(steps))
    if steps:
        by = "the root" if signer is None else f"admin {short(key_id(signer.public_key()))}"
        done += f"; {by} has taken over {len(steps)} resources"
    return print_result(args, known, done, {**fields, "documents": rows_of(steps)})


def import_entries(args: argparse.Namespace) -> int:
    """Give signed entries from a file to the cluster; first take over the documents of the admins that they remove."""
    client, entries = admin_client(args), read_entries(args.file)
    log = from_agent(client).log
    actions = (read_entry(entry)[1] for entry in entries)
    going = {action.admin for action in actions if isinstance(action, RemoveAdmin)} & log.admins().keys()
    steps: list[Step] = []
    takeover, signer = None, None
    if going and _fits(log, entries):
        takeover, signer = _takeover(client, log, going), _other_admin(args, log, going)
        if signer is not None:
            steps = _planned(args, takeover)
            _carry_out(client, takeover, signer, steps)
            _warn(takeover.warnings(steps))
        elif lost := abridged([version.name for version in takeover.signed()], NAMES_SHOWN_MAX):
            text = (
                f"no other admin's key is at hand to take over {lost}. They end at each site's next start, unless you"
                " give --admin-key FILE now, or run `atoll admin adopt` before then"
            )
            warn_first(args, [text])
    if why := submit(client, entries):
        raise Refused(
            "the entry was not accepted",
            why=why,
            mend="if the log has changed since it was exported: export, sign and import again",
        )
    if takeover and signer:
        steps += takeover.finish(args, signer, steps)
    text = "accepted: every site will have it soon"
    return print_result(args, from_agent(client), text, {"documents": rows_of(steps)})


def adopt(args: argparse.Namespace) -> int:
    """Take over the documents that this site has of keys that were removed earlier, or of the root."""
    client = admin_client(args)
    log = from_agent(client).log
    rows = Documents.read(client.get("/1/documents/orphans")).documents
    signer = _other_admin(args, log, ())
    if signer is not None:
        catalog = Documents.read(client.get("/1/documents")).documents
        rows += [row for row in catalog if row.author == log.cluster.hex()]
    takeover = _takeover(client, log, {bytes.fromhex(row.author) for row in rows})
    bodies = [unpack_body(row.body) for row in rows]
    takeover.submitters += [body for body in bodies if isinstance(body, Submitter)]
    publishers = [holder.publisher for holder in takeover.holders]
    publishers += [body for body in bodies if isinstance(body, Publisher)]
    claims = [*PublisherDocuments(client).of_kind(KeyClaim), *(body for body in bodies if isinstance(body, KeyClaim))]
    # An orphan may be from before a publisher's scope was narrowed.
    takeover.holders = [as_unlimited(holder) for holder in list_holders(publishers, claims)]
    versions = takeover.checked(rows)
    takeover.review(args, versions)
    steps = takeover.plan(versions)
    print_steps(args, steps)
    if steps and not (args.yes or args.review):
        raise UsageError(
            f"nothing is changed yet: {len(steps)} resources would come into force at all sites",
            why="if the key was stolen, the thief may have signed some of them",
            mend="add --yes to keep them all, or --review FILE to decide on each",
        )
    if steps:
        takeover.carry_out(signer or open_root(args).private_key, steps)
        _warn(takeover.warnings(steps))
    if args.json:
        print_json({"documents": rows_of(steps)})
    elif steps:
        print(f"{len(steps)} resources are taken over; every site will have them soon")
    else:
        print("this site has no resource of a removed key")
    return 0


def _find(args: argparse.Namespace, log: TrustLog) -> bytes:
    admin = find_admin(log, args.admin)
    if len(log.admins()) == 1 and not (args.yes or args.dry_run):
        raise UsageError(
            "it is the last admin: nobody could publish models, submit jobs or revoke sites",
            mend="add another first (atoll admin key, atoll admin add), or repeat it with --yes",
        )
    return admin


def _takeover(client: AdminClient, log: TrustLog, authors: Collection[bytes]) -> Takeover:
    return Takeover(client, {**log.every_admin(), **log.signers()}, authors)


def _other_admin(args: argparse.Namespace, log: TrustLog, going: Collection[bytes]) -> Ed25519PrivateKey | None:
    """The key of an admin who stays; None if this site has none, and none is named."""
    try:
        signer = load_signer(args)
    except (ConfigError, OSError):
        if args.admin_key is not None:
            raise
        return None
    author = key_id(signer.public_key())
    if author in log.admins() and author not in going:
        return signer
    if args.admin_key is not None:
        raise UsageError(
            f"{admin_key_path(args)} is not the key of an admin who stays",
            mend="give the key of another admin, who takes over the resources",
        )
    return None


def _fits(log: TrustLog, entries: Sequence[bytes]) -> bool:
    """Whether the site will accept the entries. This keeps a forged removal from making an admin sign anything."""
    copy = TrustLog(log.cluster)
    copy.learn(log.entries())
    try:
        for entry in entries:
            copy.submit(entry)
    except Refused:
        return False
    return True


def _planned(args: argparse.Namespace, takeover: Takeover) -> list[Step]:
    versions = takeover.signed()
    takeover.review(args, versions)
    steps = takeover.plan(versions)
    print_steps(args, steps)
    return steps


def _carry_out(client: AdminClient, takeover: Takeover, signer: Ed25519PrivateKey, steps: Sequence[Step]) -> None:
    takeover.carry_out(signer, steps)
    for admin in {step.present.document.author for step in steps}:
        own = (step for step in steps if step.present.document.author == admin)
        submit_bodies(client, signer, with_kept_reviews(client, own, f"admin-{short(admin)}"))


def _out_of_reach(known: VerifiedTrustLog) -> list[str]:
    away = [site.name for site in known.sites if site.is_away]
    if not away:
        return []
    text = (
        f"{abridged(away, NAMES_SHOWN_MAX)} cannot be reached. Whatever the key has signed there and only there is not"
        " taken over; `atoll doctor` there will name it"
    )
    return [text]


def _warn(texts: Sequence[str]) -> None:
    for text in texts:
        print(f"atoll: note: {text}", file=sys.stderr)
