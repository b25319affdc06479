"""Signs documents of the catalog with the admin key, and submits them to this site.

The admin key never leaves this process: the agent sees signed documents only.
"""

import argparse
import base64
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar, cast

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import login_context, site_folders
from agent.cli.shared.context_choice import chosen_context
from agent.cli.shared.output import abridged, clean
from agent.cli.shared.reporting import note
from agent.drivers.system import keystore
from agent.foundation.errors import AtollError, ConfigError, Malformed, Refused
from agent.logic.catalog.hybrid_clock import DIFFERS_MS
from agent.logic.identity.certificates import key_id
from agent.logic.identity.document_signing import check_names, sign_packed
from agent.wire.answers.catalog import Documents, NextStamp, SubmittedDocument, SubmittedDocuments
from agent.wire.catalog_documents import Body, Document, Stamp
from agent.wire.documents.kinds import BODIES
from agent.wire.documents.publisher import Publisher
from agent.wire.limits import DOCUMENTS_PER_REQUEST_MAX, REQUEST_DOCUMENTS_BYTES_MAX
from agent.wire.messagepack_codec import pack

B = TypeVar("B", bound=Body)
SITES_SHOWN_MAX = 20


@dataclass(frozen=True, slots=True)
class SignerScope:
    """The limits of a command's key; an admin's has none."""

    publisher: Publisher | None = None
    too_old: tuple[str, ...] = ()
    """Names of the sites that cannot check its signature."""


def admin_key_path(args: argparse.Namespace) -> Path:
    """``--admin-key``, else where this site's own admin key would be."""
    given: Path | None = args.admin_key
    return site_folders(args).identity_dir / "admin.key" if given is None else given


def load_signer(args: argparse.Namespace) -> Ed25519PrivateKey:
    """The admin key: of ``--admin-key``, else the login's or this site's own.

    Raises:
        ConfigError: there is none, or it cannot be used.
    """
    if hasattr(args, "load_signer"):  # the web UI runs the command, and the key is in a browser
        return cast("Ed25519PrivateKey", args.load_signer())
    if getattr(args, "admin_key", None) is None and (context := chosen_context(args)):
        return login_context(context).key
    path = admin_key_path(args)
    if not path.exists():
        raise ConfigError(
            f"there is no admin key at {path}",
            why="this needs an admin's signature; the first admin key is at the cluster's first site",
            mend="run the command there, or give a key with --admin-key FILE",
        )
    return keystore.load_admin(path)


def check_can_publish(
    client: AdminClient, signer: Ed25519PrivateKey | None, kind: str, labels: Iterable[str] = (), **more: str
) -> SignerScope:
    """Ask the site, before any long work, whether it would take a document of this signer with these jurisdictions.

    ``signer`` is None if a browser signs later. An older agent checks only its clock. ``more``: the ``model`` and
    its ``residency``, which the site checks for a publisher's key.

    Raises:
        AtollError: it does not answer, or would refuse.
    """
    author = "" if signer is None else key_id(signer.public_key()).hex()
    answer = NextStamp.read(client.get("/1/stamp", author=author, kind=kind, labels=" ".join(labels), **more))
    body = None if answer.publisher is None else unpack_body(answer.publisher)
    return SignerScope(body, tuple(answer.too_old)) if isinstance(body, Publisher) else SignerScope()


def unpack_body(text: str) -> Body:
    """The body of a document to sign, from the agent's base64.

    Raises:
        Malformed: it does not decode.
    """
    try:
        data = base64.b64decode(text, validate=True)
    except ValueError:
        raise Malformed("the agent's draft is not base64") from None
    return cast("Body", BODIES.unpack(data))


def find_bodies(client: AdminClient, of_type: type[B], kind: str, name: str = "") -> list[B]:
    """The catalog's documents of one kind, or only the one with this name."""
    rows = Documents.read(client.get("/1/documents", kind=kind, name=name)).documents
    bodies = (unpack_body(row.body) for row in rows)
    return [body for body in bodies if isinstance(body, of_type)]


def find_body(client: AdminClient, of_type: type[B], kind: str, name: str) -> B | None:
    """The catalog's document of this kind and name, if there is one."""
    return next(iter(find_bodies(client, of_type, kind, name)), None)


def submit_bodies(client: AdminClient, signer: Ed25519PrivateKey, bodies: Sequence[Body]) -> list[SubmittedDocument]:
    """Sign each body with a stamp that is newer than all the site knows, and submit them together.

    Raises:
        Malformed: a name in one of them is not valid.
        Refused: the site did not take one of them, or its clock is wrong.
    """
    for body in bodies:
        check_names(body)
    return submit_packed(client, signer, [BODIES.pack(body) for body in bodies])


def requests_of(groups: Iterable[Sequence[bytes]]) -> Iterator[list[bytes]]:
    """Divide packed bodies into requests that are small enough for the agent; the bodies of a group stay together."""
    step: list[bytes] = []
    for group in groups:
        size = sum(map(len, (*step, *group)))
        if step and (len(step) + len(group) > DOCUMENTS_PER_REQUEST_MAX or size > REQUEST_DOCUMENTS_BYTES_MAX):
            yield step
            step = []
        step += group
    if step:
        yield step


def submit_packed(client: AdminClient, signer: Ed25519PrivateKey, bodies: Sequence[bytes]) -> list[SubmittedDocument]:
    """As ``submit_bodies``, for packed bodies: fields that this version does not know are kept.

    More than fit into one request are submitted in several steps, in their order.
    """
    results: list[SubmittedDocument] = []
    first = 0
    for step in requests_of([(body,) for body in bodies]):
        try:
            results += _submit_step(client, signer, step, is_first=first == 0)
        except AtollError as error:
            if not first:
                raise
            taken = f"the {first} resources before it were accepted"
            raise type(error)(
                error.what,
                why=f"{error.why}; {taken}" if error.why else taken,
                mend=f"{error.mend}; then run the command again: it continues with the rest",
            ) from error
        first += len(step)
    return results


def _submit_step(
    client: AdminClient, signer: Ed25519PrivateKey, bodies: Sequence[bytes], *, is_first: bool
) -> list[SubmittedDocument]:
    stamp = NextStamp.read(client.get("/1/stamp"))
    if is_first:
        _warn_of_clock(stamp.clock_ahead_s, stamp.clocks_heard, client)
    first = Stamp(stamp.wall_ms, stamp.count)
    documents = [
        sign_packed(signer, Stamp(first.wall_ms, first.count + index), body) for index, body in enumerate(bodies)
    ]
    return submit_signed(client, documents)


def submit_signed(client: AdminClient, documents: Sequence[Document]) -> list[SubmittedDocument]:
    """Give signed documents to the site, ``DOCUMENTS_PER_REQUEST_MAX`` at most.

    Raises:
        Refused: the site did not take one of them.
    """
    answer = client.post(
        "/1/documents", {"documents": [base64.b64encode(pack(document)).decode() for document in documents]}
    )
    results = SubmittedDocuments.read(answer).results
    for row in results:
        if not row.accepted:
            raise Refused(
                f"the site did not accept {row.kind} {row.name}",
                why=row.reason,
                mend="remove that cause; if somebody has changed it at the same time, check it and try again",
            )
    if too_old := sorted({clean(site) for row in results for site in row.too_old}):
        note(
            f"atoll: WARNING: {abridged(too_old, SITES_SHOWN_MAX)} cannot check a publisher's signature, and will not"
            " get this before an upgrade"
        )
    return results


def _warn_of_clock(ahead_s: float, heard: int, client: AdminClient) -> None:
    """Warn when this site's clock differs from the others', long before they refuse what is signed here."""
    if abs(ahead_s) * 1000 < DIFFERS_MS:
        return
    where = "ahead of" if ahead_s > 0 else "behind"
    note(
        f"atoll: {client.this_site}'s clock is {abs(ahead_s):.0f} s {where} those of {heard} members; "
        "beyond 300 s nothing can be signed here"
    )
