"""Decides which files of models, jobs and shared datasets a scheduled backup has."""

from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Final

from agent.foundation.disk_space import format_bytes
from agent.foundation.ids import Digest
from agent.wire.backup_messages import SUBJECT_BYTES, SUBJECTS_MAX, BackupDescription
from agent.wire.residency_matching import Group, is_within

LACKING_NAMED_MAX: Final = 4
MARK_BYTES: Final = 16


@dataclass(frozen=True, slots=True)
class FileGroup:
    """Blobs that are of use only together."""

    title: str
    residency: tuple[str, ...]
    sizes: Mapping[Digest, int]
    is_only_copy: bool = True
    is_changing: bool = False
    """Of a job that has not ended. A backup cannot keep up with its rounds."""

    def compute_mark(self) -> bytes:
        """Return a digest of the blobs and their residency."""
        return sha256(b"".join(sorted(self.sizes)) + " ".join(self.residency).encode()).digest()[:MARK_BYTES]


@dataclass(slots=True)
class FileSelection:
    """What one backup has."""

    places: set[str]
    """The jurisdictions to which all of it may go."""
    sizes: dict[Digest, int] = field(default_factory=dict)
    has_residency: bool = False
    lacking: list[str] = field(default_factory=list)
    """Each names files that exist only at this site, and why they are left out."""
    marks: set[bytes] = field(default_factory=set)
    """Of the groups that it has, or names as lacking."""
    subjects: list[bytes] = field(default_factory=list)
    """Of the groups that it has."""

    def describe_lacking(self) -> str:
        """Name the first few, and count the others."""
        return name_some(self.lacking)


@dataclass(frozen=True, slots=True)
class FileLabels:
    """The present residencies of files, which may be narrower than when a backup took them."""

    by_subject: Mapping[bytes, Sequence[tuple[str, ...]]] = field(default_factory=dict)
    groups: Sequence[Group] = ()

    def excludes(self, backup: BackupDescription, place: str) -> bool:
        """Whether the backup has files that may not be in this jurisdiction."""
        starts = range(0, len(backup.subjects), SUBJECT_BYTES)
        subjects = (backup.subjects[start : start + SUBJECT_BYTES] for start in starts)
        labels = {label for subject in subjects for label in self.by_subject.get(subject, ())}
        return not all(is_within(place, label, self.groups) for label in labels)


def compute_subject(title: str) -> bytes:
    """Return what stands for a ``FileGroup`` in ``BackupDescription.subjects``."""
    return sha256(title.encode()).digest()[:SUBJECT_BYTES]


def name_some(titles: Sequence[str]) -> str:
    """Name the first few, and count the others."""
    more = len(titles) - LACKING_NAMED_MAX
    return ", ".join(titles[:LACKING_NAMED_MAX]) + f" and {more} more" * (more > 0)


def list_new_files(files: Iterable[FileGroup], known_marks: Container[bytes]) -> list[str]:
    """Return the titles of the only copies that a backup neither has nor names as lacking."""
    settled = (group for group in files if group.is_only_copy and not group.is_changing)
    return sorted(group.title for group in settled if group.compute_mark() not in known_marks)


def select_files(
    files: Iterable[FileGroup], room_bytes: int, limit: str, places: Collection[str], groups: Sequence[Group], own: str
) -> FileSelection:
    """Take the only copies first, and of those the small ones. Encryption does not lift a residency.

    Args:
        files: what the backup should have.
        room_bytes: for all of them.
        limit: names what sets ``room_bytes``.
        places: the jurisdictions of the sites that can take the backup; empty if it stays at this site.
        groups: of jurisdictions.
        own: this site's jurisdiction, to which a backup may always go.
    """
    chosen = FileSelection({*places})
    for group in sorted(files, key=lambda group: (not group.is_only_copy, sum(group.sizes.values()), group.title)):
        allowed = {place for place in chosen.places if is_within(place, group.residency, groups)}
        added_bytes = sum(size for digest, size in group.sizes.items() if digest not in chosen.sizes)
        if places and not is_within(own, group.residency, groups):
            why = f"this site is outside {' or '.join(group.residency)}"
        elif places and not allowed:
            why = f"no running holder is within {' or '.join(group.residency)}"
        elif added_bytes > room_bytes:
            why = f"{format_bytes(added_bytes)} do not fit into {limit}"
        elif len(chosen.subjects) >= SUBJECTS_MAX:
            why = f"a backup takes at most {SUBJECTS_MAX:,} models, jobs and datasets"
        elif allowed != chosen.places and not group.is_only_copy:
            continue  # not worth the loss of a holder
        else:
            room_bytes -= added_bytes
            chosen.places = allowed
            chosen.sizes.update(group.sizes)
            chosen.has_residency |= bool(group.residency)
            chosen.subjects.append(compute_subject(group.title))
            chosen.marks.add(group.compute_mark())
            continue
        if group.is_only_copy:
            chosen.lacking.append(f"{group.title} ({why})")
            chosen.marks.add(group.compute_mark())
    return chosen
