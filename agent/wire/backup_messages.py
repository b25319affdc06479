"""The signed description of a scheduled backup, and the calls with which sites hold backups for each other."""

from typing import Annotated, Final

from agent.foundation.frozen_struct import Struct
from agent.wire.limits import CHUNK_BYTES
from agent.wire.membership_records import CertificateChain, Counter, Identifier, Jurisdictions, Name, Signature
from agent.wire.messagepack_codec import AtMost, Range

DESCRIPTION_BYTES_MAX: Final = 24 << 10
"""Room for the names of some hundred data sets."""
BACKUPS_MAX: Final = 128
"""Backups of one site at one holder. Their descriptions fit into one reply."""

LACKING_CHARS_MAX: Final = 1000
SUBJECT_BYTES: Final = 6
SUBJECTS_MAX: Final = 2000
"""Models, jobs and shared datasets in one backup. They take half of a description's room."""

UnixTime = Annotated[float, Range(0.0, 1e11)]
Piece = Annotated[bytes, AtMost(CHUNK_BYTES)]


class SampleSet(Struct):
    """The samples of one data set in a backup."""

    dataset: Name
    beginning: Name = ""
    """Changes when the data set begins anew after the loss of its samples."""


class BackupDescription(Struct):
    """What can be known of a backup without the operator's key."""

    digest: Identifier
    """SHA-256 of the encrypted file."""
    size_bytes: Counter
    made_at: UnixTime
    began_at: UnixTime
    """Names the history of the site's database. A recovery continues it; damage or an empty site begins another."""
    terms: Identifier
    """A digest of the recipients and of all else whose change calls for a new backup."""
    samples: Annotated[tuple[SampleSet, ...], AtMost(1024)] = ()
    places: Jurisdictions = ()
    """The jurisdictions whose sites may get the file; empty: all."""
    omitted: Annotated[tuple[Name, ...], AtMost(1024)] = ()
    """Data sets whose samples were wanted, but may go to no holder or do not fit."""
    damaged: Annotated[tuple[Name, ...], AtMost(1024)] = ()
    """Data sets whose samples were wanted, but cannot be read."""
    has_files: bool = False
    """Whether it has blobs, or files of the audit log's archive."""
    lacking: Annotated[str, AtMost(LACKING_CHARS_MAX)] = ""
    """Names the files that only its site has, and why it lacks them."""
    is_interim: bool = False
    """It was made between two regular ones, for new files. It takes no older backup's place for good."""
    subjects: Annotated[bytes, AtMost(SUBJECTS_MAX * SUBJECT_BYTES)] = b""
    """A short digest of the title of each model, job and dataset whose files it has. Their residency may narrow."""


class SignedBackup(Struct):
    """A packed ``BackupDescription``, with all that is needed to verify it after its site is lost."""

    body: Annotated[bytes, AtMost(DESCRIPTION_BYTES_MAX)]
    signature: Signature
    passport: CertificateChain


class HoldBackup(Struct):
    """A piece of the caller's own backup. An empty one asks where to continue. The reply is ``BackupProgress``."""

    backup: SignedBackup
    offset: Counter
    piece: Piece


class BackupProgress(Struct):
    """Counts all bytes only once the file is on disk and matches its digest."""

    received_bytes: Counter


class BackupsRequest(Struct):
    """Asks for the backups of the caller and of its former identities. The reply is ``BackupsHeld``."""

    reread: Identifier | None = None
    """The digest of a backup that the holder is to read in full first."""
    wants_damaged: bool = False
    """Asks for the damaged ones instead of the intact ones."""


class BackupsHeld(Struct):
    """The newest come first."""

    backups: Annotated[tuple[SignedBackup, ...], AtMost(BACKUPS_MAX)]


class BackupPieceRequest(Struct):
    """The reply is ``BackupPiece``."""

    digest: Identifier
    offset: Counter


class BackupPiece(Struct):
    """A part of the encrypted file."""

    piece: Piece


class DropBackups(Struct):
    """Names backups that the caller no longer needs. The reply is ``Done``."""

    digests: Annotated[tuple[Identifier, ...], AtMost(BACKUPS_MAX)]


BackupCall = HoldBackup | BackupsRequest | BackupPieceRequest | DropBackups
BackupReply = BackupProgress | BackupsHeld | BackupPiece
