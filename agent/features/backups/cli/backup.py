"""``atoll backup``: one encrypted file with everything needed to restore this site on another machine."""

import argparse
import errno
import os
import shutil
import sqlite3
import sys
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from io import BytesIO
from itertools import chain
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO

from agent import __version__
from agent.cli.shared.client import UPLOAD_TIMEOUT_S, AdminClient, Json
from agent.cli.shared.config_lookup import admin_client, config_path, settings
from agent.cli.shared.output import abridged, clean, print_json, size, utc
from agent.cli.shared.passphrase import new_passphrase
from agent.cli.shared.removal_warnings import holdings_of
from agent.cli.shared.service_user import account_of, adopt
from agent.cli.shared.text_files import read_text, unwritable
from agent.config.holding_kinds import KINDS, LABELS, ONLY_COPIES, ONLY_DATASET_COPIES
from agent.config.read import FILE_BYTES_MAX
from agent.config.settings import SiteSettings
from agent.daemon.state.store_interface import LabelFilter
from agent.daemon.state.stores import BACKED_UP, get_dataset_store, list_backed_up_stores, require_readable
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.database.audit_segments import list_segments, select_newest
from agent.drivers.database.deferred_audit_entries import defer_entry
from agent.drivers.database.sqlite_files import DamagedContent, check_pages, is_empty, open_copy
from agent.drivers.system import keystore
from agent.drivers.system.age_keys import BackupKey
from agent.drivers.system.clock import wall_s
from agent.drivers.system.file_locks import FileLock
from agent.drivers.system.state_files import open_replacement
from agent.drivers.system.tensor_meaning_files import list_memories
from agent.features.backups.cli.backup_blobs import open_blobs
from agent.features.backups.cli.backup_file import BEFORE_KEYS, SETTINGS, STATE, read_backup, write_backup
from agent.features.backups.logic.answers import BackupFiles
from agent.foundation.errors import Busy, Corruption, NotFound, RemoteFault, Unreachable, UsageError
from agent.foundation.ids import Digest, SiteId, short
from agent.foundation.state_entries import StateFile, StateFolder
from agent.logic.audit.sample_access import access_decision
from agent.wire.answers.blobs import DatabaseCopy
from agent.wire.answers.holdings import HoldingRow

BACKUP = "the backup"
TITLES_SHOWN_MAX = 20
_SCHEMA = slice(60, 64)
"""Where SQLite's file format has the database's own version (sqlite.org/fileformat2.html, section 1.3)."""


@dataclass(frozen=True, slots=True)
class Contents:
    """What differs between the backups of one site."""

    config: Path
    identity_files: Sequence[Path]
    datasets: Sequence[str]
    is_kept: LabelFilter | None = None
    """Selects the records of the stores that can leave some out. None keeps all."""
    blobs: Sequence[Digest] = ()
    has_only_copies: bool = False
    """Whether ``blobs`` has all that no other site has."""
    audit_bytes_max: int = sys.maxsize
    """Room for the archive of the audit log."""


def back_up(args: argparse.Namespace) -> int:
    """Write the backup, read it again, and say what it has."""
    found = settings(args)
    keys = keystore.load(found.identity_dir)
    if args.file.exists():
        raise UsageError(f"{args.file} exists already", mend="name a new file")
    passphrase = new_passphrase(args.passphrase_file, BACKUP)
    if not args.without_samples:
        require_readable(found.state_dir, [StateFolder.SAMPLES], "add --without-samples")
    samples = [] if args.without_samples else get_dataset_store().list_datasets(found.samples_dir)
    titles, blobs = ([], []) if args.without_files else _list_files(args, found)
    included = set() if args.without_samples else {LABELS.name}
    if not args.without_files:
        included |= {ONLY_COPIES.name, ONLY_DATASET_COPIES.name}
    omitted = [row for row in _holdings(args, found) if row.kind not in included]
    for dataset in samples:
        _record_access(args, found, keys.site, dataset)
    contents = Contents(config_path(args), list_identity_files(found), samples, None, blobs, not args.without_files)
    about = write_site(args.file, found, admin_client(args), contents, passphrase)
    names = [str(path.relative_to(found.identity_dir)) for path in contents.identity_files]
    written = args.file.stat().st_size
    if damaged := about["damaged_files"]:
        print(
            f"atoll: WARNING: the backup lacks {len(damaged)} damaged files, so keep your last backup too;"
            " atoll blobs verify names them",
            file=sys.stderr,
        )
    if args.json:
        listed = {"identity": names, "files": titles, "omits": omitted}
        print_json({"file": str(args.file), "bytes": written, **about, **listed})
        return 1 if damaged else 0
    print(f"{about['name']} ({short(keys.site)}) is in {args.file}: {size(written)}, read back and verified")
    kept = {"admin.key": "an admin key", "operator/root.key": "the cluster's root key"}
    more = [text for name, text in kept.items() if name in names]
    print(f"contains   settings, keys, database and audit log{''.join(f', {secret}' for secret in more)}")
    if samples:
        print(f"contains   the samples of {', '.join(samples)}; `atoll dataset forget` cannot reach this copy")
    if titles:
        print(f"contains   the files of {clean(abridged(titles, TITLES_SHOWN_MAX))}")
    for row in omitted:
        print(f"omits      {clean(row.text)}")
    print("omits      the files of private datasets, and other files that the settings refer to")
    print("next       store the file and its passphrase separately; atoll restore FILE brings the site back")
    return 1 if damaged else 0


def _list_files(args: argparse.Namespace, found: SiteSettings) -> tuple[list[str], list[Digest]]:
    """Return the blobs for the backup, and what they belong to. Unless the agent can choose, that is all of them."""
    with suppress(Unreachable, NotFound, UsageError, RemoteFault):
        files = BackupFiles.read(admin_client(args).get("/1/backups/files"))
        return files.titles, [Digest(bytes.fromhex(digest)) for digest in files.digests]
    blobs = BlobStore(found.blobs_dir).list()
    return ["all models, jobs and shared datasets here, as no agent says which have other copies"] * bool(blobs), blobs


def write_site(
    target: Path,
    found: SiteSettings,
    client: AdminClient,
    contents: Contents,
    secret: str | BackupKey,
    recipients: Sequence[str] = (),
) -> Json:
    """Write a backup as ``write_backup`` does, read it again, and return its ``backup.json`` and damaged files."""
    keys = keystore.load(found.identity_dir)
    require_readable(found.state_dir, BACKED_UP, "use a program with all features, or move that file away")
    stores = {store.entry: store for store in list_backed_up_stores() if (found.state_dir / store.entry).exists()}
    memories = list_memories(found.tensors_dir)
    about: Json = {
        "atoll": __version__,
        "made_at": wall_s(),
        "site": keys.site.hex(),
        "name": keys.identity.claims.name,
        "cluster": keys.cluster.hex(),
        "samples": [*contents.datasets],
        "has_totals": StateFile.TOTALS in stores,
        "has_tensor_meanings": bool(memories),
        "has_usage": StateFile.USAGE in stores,
        "has_keys": found.identity_dir / "site.key" in contents.identity_files,
        "has_only_copies": contents.has_only_copies,
    }
    damaged: list[Digest] = []
    # The file gets its name last: the database's files are checked when ``stack`` is left.
    with _new_file(target, contents) as file, ExitStack() as stack:
        database = stack.enter_context(_database(client, found))
        others = [path for path in (found.audit_journal, *contents.identity_files) if path.exists()]
        copies = {
            entry: stack.enter_context(store.open_copy(found.state_dir / entry, contents.is_kept))
            for entry, store in stores.items()
        }
        parts = [
            (SETTINGS, BytesIO(read_text(contents.config, FILE_BYTES_MAX).encode())),
            *((STATE + path.name, part) for path, part in database),
            *((STATE + entry, copy) for entry, copy in copies.items() if entry in BEFORE_KEYS),
            *(
                (STATE + str(path.relative_to(found.state_dir)), stack.enter_context(path.open("rb")))
                for path in others
            ),
            *((STATE + entry, copy) for entry, copy in copies.items() if entry not in BEFORE_KEYS),
        ]
        head = database[0][1].read(_SCHEMA.stop) if database else b""  # a new site has none yet
        about["database"] = int.from_bytes(head[_SCHEMA])
        of_samples = (
            (STATE + path, file)
            for dataset in contents.datasets
            for path, file in get_dataset_store().open_copies(found, dataset)
        )
        archive = list_segments(found.audit_archive)  # after the database's copy, which then continues it
        segments = [segment.path for segment in select_newest(archive, contents.audit_bytes_max)]
        about["has_files"] = bool(contents.blobs or segments)
        about["audit_files_left_out"] = len(archive) - len(segments)
        everything = chain(
            parts,
            _open_in_turn(found, [*memories, *segments]),
            of_samples,
            open_blobs(found.blobs_dir, contents.blobs, damaged),
        )
        _check(file, secret, write_backup(file, secret, about, everything, recipients))
    return {**about, "damaged_files": [digest.hex() for digest in damaged]}


def _open_in_turn(found: SiteSettings, paths: Collection[Path]) -> Iterator[tuple[str, BinaryIO]]:
    """A site may have more models than a process may open files."""
    for path in paths:
        with suppress(FileNotFoundError), path.open("rb") as file:  # or it has expired meanwhile
            yield STATE + str(path.relative_to(found.state_dir)), file


def _holdings(args: argparse.Namespace, found: SiteSettings) -> list[HoldingRow]:
    """Ask the site what a backup omits. If it cannot say, that is everything that its files do not rule out."""
    with suppress(Unreachable):
        holdings = holdings_of(admin_client(args), "backup")
        if all(row.kind for row in holdings):
            return holdings
    possible = (kind for kind in KINDS.values() if kind.paths is None or kind.files(found))
    return [kind.row("backup") for kind in possible if kind.backup.text]


def _record_access(args: argparse.Namespace, found: SiteSettings, site: SiteId, dataset: str) -> None:
    try:
        admin_client(args).post(f"/1/samples/{dataset}/access", {"action": "backed up"})
    except Unreachable:
        sudo_user = os.environ.get("SUDO_USER", "")
        user = account_of(os.getuid(), os.getgid()).name + (sudo_user and f" (sudo by {sudo_user:.40})")
        when = f"at {utc(wall_s(), with_seconds=True)}, while the agent was stopped"
        defer_entry(found.identity_dir, access_decision(dataset, "backed up", f"user {user}", site, when))
        adopt(found, config_path(args))


def list_identity_files(found: SiteSettings) -> list[Path]:
    """Files with keys and certificates, without what an interrupted write has left."""
    folder = found.identity_dir
    return [
        path
        for path in sorted(folder.rglob("*"))
        if path.is_file() and not any(part.startswith(".") for part in path.relative_to(folder).parts)
    ]


@contextmanager
def _new_file(path: Path, contents: Contents) -> Iterator[BinaryIO]:
    """A file that gets its name when it is complete and on disk; nothing is left of it otherwise."""
    try:
        with open_replacement(path) as file:
            yield file
    except OSError as error:
        mend = "name another file"
        if contents.blobs and error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
            mend = "name a file on a larger disk; --without-files leaves out models, results and shared datasets"
        raise unwritable(path, error, mend) from error


def _check(file: BinaryIO, secret: str | BackupKey, count: int) -> None:
    """Read the backup from the disk, as ``atoll restore`` does."""
    file.flush()
    os.fsync(file.fileno())
    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    file.seek(0)
    if sum(1 for _ in read_backup(file, secret)) != count:
        raise Corruption("the backup lacks a part", mend="run the command again")


@contextmanager
def _database(client: AdminClient, found: SiteSettings) -> Iterator[list[tuple[Path, BinaryIO]]]:
    """The files of the database as of one moment, with the names that they get.

    While the agent runs it makes a copy, as no other process may open the database. While it does not, the
    files are taken as they are, with the log of an agent that was killed.
    """
    path = found.store_path
    try:
        copy = _copy_running_database(client, found)
    except Unreachable:
        before = _fingerprints(path)
        _check_stopped_database(path, before)
        with ExitStack() as stack:
            yield [(file, stack.enter_context(file.open("rb"))) for file in before]
        if _fingerprints(path) != before:
            raise Busy(
                "the database has changed during the backup", why="the agent was started", mend="run the command again"
            ) from None
        return
    with copy:
        yield [(path, copy)]


def _copy_running_database(client: AdminClient, found: SiteSettings) -> BinaryIO:
    """The agent's copy always has the same name, so a command and the schedule take turns."""
    with ExitStack() as stack:
        with suppress(OSError):  # no agent makes a copy on a read-only disk
            stack.enter_context(FileLock(found.identity_dir / "root.pem"))
        copy = Path(DatabaseCopy.read(client.post("/1/database/copy", timeout_s=UPLOAD_TIMEOUT_S)).file)
        stack.callback(copy.unlink)
        _check_database(copy, found.store_path)
        return copy.open("rb")


def _check_stopped_database(path: Path, files: Collection[Path]) -> None:
    """Check a copy, because opening the database would change its files, and keep an agent from starting."""
    if not files:
        return
    try:
        with TemporaryDirectory(prefix="atoll-") as folder:
            for file in files:
                shutil.copy(file, folder)
            _check_database(Path(folder, path.name), path)
    except OSError as error:  # a machine with a full or read-only disk needs its backup most
        print(f"atoll: WARNING: {path} could not be checked for damage: {error.strerror}", file=sys.stderr)


def _check_database(copy: Path, original: Path) -> None:
    try:
        if is_empty(copy):
            raise DamagedContent("it is empty")
        with closing(open_copy(copy)) as database:
            check_pages(database)
    except sqlite3.DatabaseError as error:
        mend = "keep your last backup, and start the agent anew, which rescues what it can (docs/operate/recover.md)"
        raise Corruption(f"{original} cannot be read completely", why=str(error), mend=mend) from None


def _fingerprints(path: Path) -> dict[Path, tuple[int, int, int]]:
    """The database and its log, each with what changes when it is written."""
    there = (file for file in (path, path.with_name(f"{path.name}-wal")) if file.exists())
    found = {file: file.stat() for file in there}
    return {file: (stat.st_ino, stat.st_size, stat.st_mtime_ns) for file, stat in found.items()}
