"""Reads the trust log from this site's agent or a file, and writes new entries to either.

Files are for a machine that has the root key and this command line and nothing else: the log comes on
one (``atoll trust export``, ``atoll issuer request``), the signed entry goes back on another
(``atoll trust import``). Neither holds a secret.
"""

import base64
import json
import re
import sys
from argparse import Namespace
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from agent.cli.shared.client import AdminClient, Json
from agent.cli.shared.config_lookup import settings
from agent.cli.shared.passphrase import known_passphrase
from agent.cli.shared.text_files import read_text, unwritable
from agent.drivers.system import keystore
from agent.foundation.errors import AtollError, ConfigError, Malformed, NotFound, UsageError
from agent.foundation.ids import SiteId, short
from agent.foundation.json_object import read_as
from agent.logic.identity.certificates import RootKey, cluster_id
from agent.logic.identity.trust_log import TrustLog
from agent.logic.identity.trust_log_entries import Genesis, read_entry
from agent.wire.answers.trust import CertifiedSite, IssuerRow, RevokedKey, SubmittedEntries, Trust, TrustEntries

LOG_KIND, ENTRIES_KIND = "atoll trust log 1", "atoll trust entries 1"
FILE_BYTES_MAX = 16 << 20
"""The largest trust log is about 3 MB."""


@dataclass(frozen=True, slots=True)
class VerifiedTrustLog:
    """The trust log, verified here, and the names of sites."""

    log: TrustLog = field(repr=False)
    sites: tuple[CertifiedSite, ...]
    issuers: tuple[IssuerRow, ...]
    revoked: tuple[RevokedKey, ...] = ()
    request: bytes = b""
    """A packed ``IssuerRequest`` that came with it."""

    def find(self, text: str) -> tuple[SiteId, str]:
        """The id and name of a member, by name or by the beginning of its id.

        Raises:
            NotFound: no member is called so. UsageError: several are.
        """
        found: list[CertifiedSite | RevokedKey] = []
        gone = [row for row in self.revoked if row.kind == "site"]
        for rows in (self.sites, gone):  # a reinstalled site's name means the present one
            found = found or [row for row in rows if row.name == text]
        for rows in (self.sites, gone):
            found = found or [row for row in rows if row.id.startswith(text)]
        if len(found) > 1:
            which = ", ".join(f"{row.name} {row.id[:16]}" for row in found)
            raise UsageError(f"{text} matches several sites: {which}", mend="give more of the id")
        if found:
            return SiteId(bytes.fromhex(found[0].id)), found[0].name
        if re.fullmatch("[0-9a-f]{64}", text):  # a full id need not be known here
            return SiteId(bytes.fromhex(text)), ""
        raise NotFound(
            f"no site {text} is known here",
            mend="`atoll members` lists them; for a site that this one has never met, give its full id",
        )


def read_trust(client: AdminClient) -> Trust:
    """Return what this site's agent says of the log, unchecked."""
    return Trust.read(client.get("/1/trust"))


def from_agent(client: AdminClient) -> VerifiedTrustLog:
    """As this site's agent knows it.

    Raises:
        Malformed: its answer contradicts itself.
    """
    answer = read_trust(client)
    entries = entries_of(client)
    return VerifiedTrustLog(_verified(entries), tuple(answer.sites), tuple(answer.issuers), tuple(answer.revoked))


def entries_of(client: AdminClient) -> list[bytes]:
    """The entries that this site's agent knows, unchecked."""
    return _decoded(TrustEntries.read(client.get("/1/trust/entries")).entries)


def from_file(path: Path) -> VerifiedTrustLog:
    """As a file of ``atoll trust export`` or ``atoll issuer request`` has it.

    Raises:
        UsageError: it is no such file.
    """
    value = _read(path, LOG_KIND)
    request = _decoded([value["request"]])[0] if value.get("request") else b""
    sites = read_as(list[CertifiedSite], value.get("sites", []))
    issuers = read_as(list[IssuerRow], value.get("issuers", []))
    log = _verified(_decoded(value["entries"]))
    return VerifiedTrustLog(log, tuple(sites), tuple(issuers), request=request)


def load_log(args: Namespace, client: AdminClient) -> VerifiedTrustLog:
    """From ``--log``, else from the agent."""
    return from_agent(client) if args.log is None else from_file(args.log)


def write_log(client: AdminClient, out: Path | None, request: bytes = b"") -> None:
    """Write what ``from_file`` reads."""
    answer = read_trust(client)
    value: Json = {
        "kind": LOG_KIND,
        "entries": TrustEntries.read(client.get("/1/trust/entries")).entries,
        "sites": answer.sites,
        "issuers": answer.issuers,
    }
    if request:
        value["request"] = base64.b64encode(request).decode()
    _write(value, out)


def write_entries(entries: Sequence[bytes], out: Path | None) -> None:
    """Write what ``read_entries`` reads."""
    encoded = [base64.b64encode(entry).decode() for entry in entries]
    _write({"kind": ENTRIES_KIND, "entries": encoded}, out)


def read_entries(path: Path) -> list[bytes]:
    """Signed entries from a file.

    Raises:
        UsageError: it is no such file.
    """
    return _decoded(_read(path, ENTRIES_KIND)["entries"])


def submit(client: AdminClient, entries: Sequence[bytes]) -> str:
    """Submit entries to this site's agent; returns why the first refused one was refused, or an empty text."""
    encoded = [base64.b64encode(entry).decode() for entry in entries]
    results = SubmittedEntries.read(client.post("/1/trust/entries", {"entries": encoded})).results
    return next((row.reason for row in results if not row.accepted), "")


def open_root(args: Namespace) -> RootKey:
    """The root key of ``--root-key``, else where ``atoll init`` has put it; read, never copied.

    Raises:
        ConfigError: it is not there, or does not open.
        UsageError: there is no passphrase.
    """
    if hasattr(args, "page_command"):
        raise UsageError(
            "this needs the root key, which never enters the web UI",
            mend=f"run this where that key is: {args.page_command}",
        )
    path: Path | None = args.root_key
    if path is None:
        path = settings(args).identity_dir / "operator" / "root.key"
    if not path.exists():
        raise ConfigError(
            f"there is no root key at {path}",
            why="only the cluster's root key can sign this change",
            mend="give it with --root-key FILE; or sign where it is: see `atoll trust export` and `atoll trust import`",
        )
    return keystore.load_root(path, known_passphrase(args.passphrase_file))


def _verified(entries: Sequence[bytes]) -> TrustLog:
    """The log of these entries, every signature checked from the root's on."""
    for data in entries:
        action = read_entry(data)[1]
        if isinstance(action, Genesis):
            log = TrustLog(cluster_id(action.root))
            break
    else:
        raise Malformed("the trust log has no genesis", mend="check this site with `atoll doctor`")
    try:
        log.learn(entries)
    except AtollError as error:
        raise Malformed(
            f"the trust log of cluster {short(log.cluster)} is not valid",
            why=str(error),
            mend="run `atoll doctor` at the site it came from",
        ) from error
    return log


def _decoded(texts: Sequence[str]) -> list[bytes]:
    try:
        return [base64.b64decode(text, validate=True) for text in texts]
    except (TypeError, ValueError):
        raise Malformed("an entry of the trust log is not base64") from None


def _read(path: Path, kind: str) -> Json:
    try:
        value = json.loads(read_text(path, FILE_BYTES_MAX))
    except (ValueError, RecursionError) as error:
        raise UsageError(f"{path} is not JSON", why=str(error), mend="copy the file again") from None
    if not isinstance(value, dict) or value.get("kind") != kind:
        raise UsageError(
            f"{path} is not a file of kind {kind!r}",
            mend="use an exported log for --log and --request, and signed entries for `atoll trust import`",
        )
    return value


def _write(value: Json, out: Path | None) -> None:
    text = json.dumps(value, indent=1) + "\n"
    if out is None:
        sys.stdout.write(text)
        return
    try:
        out.write_text(text, encoding="utf-8")
    except OSError as error:
        raise unwritable(out, error) from error
