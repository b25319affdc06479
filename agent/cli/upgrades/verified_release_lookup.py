"""Reads the newest version of the agent from the catalog, for an admin to sign again with other terms.

Sites install for root whatever an admin signs. So the agent here is not trusted: an admin must have signed the release
that it returns, and the cluster's root certificate, from a file that it cannot change, must vouch for that admin.
"""

import argparse
import base64
import sys
from pathlib import Path

from agent.cli.shared.catalog_document_submission import admin_key_path
from agent.cli.shared.config_lookup import admin_client, config_path, login_context
from agent.cli.shared.context_choice import chosen_context
from agent.cli.trust.log_files import entries_of
from agent.drivers.system import keystore
from agent.drivers.system.installer_files import ROOT_CERTIFICATE, read_journal
from agent.foundation.errors import AtollError, ConfigError, Malformed, NotFound, Refused
from agent.logic.identity.release_signature import check_release
from agent.wire.answers.catalog import DocumentRow, Documents
from agent.wire.catalog_documents import RELEASE, Document, Release, Stamp


def newest_release(args: argparse.Namespace) -> Release:
    """Return the newest release as an admin has signed it.

    Raises:
        NotFound: there is none.
        Refused: no admin of this cluster has signed what the agent returns.
        ConfigError: there is no root certificate to check that with.
    """
    client, root = admin_client(args), _root_certificate(args)
    rows = Documents.read(client.get("/1/documents", kind=RELEASE)).documents
    if not rows:
        raise NotFound("there has been no upgrade", mend="atoll upgrade FILE begins one")
    journal = read_journal(Path(sys.prefix))  # root's, as is the certificate
    try:
        document = _document(rows[0])
        release = check_release(document, trust=entries_of(client), root=root, removed=journal.all_removed)
    except AtollError as error:
        raise Refused(
            "nothing was signed: the site returns an upgrade that no admin of this cluster has signed",
            why=str(error),
            mend="the site may be compromised; publish a version from another one: atoll upgrade FILE",
        ) from error
    if document.stamp.wall_ms < journal.signed_ms:
        raise Refused(
            f"nothing was signed: the site returns the upgrade to {release.version}, which is not the newest",
            why="a newer one has been carried out on this machine",
            mend="the site may be compromised; run this at another one",
        )
    return release


def _root_certificate(args: argparse.Namespace) -> bytes:
    """Root's copy beside the settings, else the one beside the admin key: who can replace that has the key too."""
    if context := chosen_context(args):
        return login_context(context).invitation.root
    places = [config_path(args).with_name(ROOT_CERTIFICATE), admin_key_path(args).with_name(ROOT_CERTIFICATE)]
    for path in places:
        if path.exists():
            return keystore.load_root_certificate(path)
    raise ConfigError(
        "the cluster's root certificate is missing",
        why=f"neither {places[0]} nor {places[1]} is there, and it is needed to check who signed the upgrade",
        mend=f"copy identity/{ROOT_CERTIFICATE} of the site that founded the cluster to {places[0]}",
    )


def _document(row: DocumentRow) -> Document:
    try:
        author, signature = bytes.fromhex(row.author), bytes.fromhex(row.signature)
        body = base64.b64decode(row.body, validate=True)
        return Document(Stamp(int(row.wall_ms), int(row.count)), author, body, signature)
    except (Malformed, TypeError, ValueError):
        raise Malformed("the agent's response is not a signed resource") from None
