"""Which files a scheduled backup has, and where it may then go."""

from dataclasses import replace

from agent.features.backups.logic.file_selection import (
    FileGroup,
    FileLabels,
    compute_subject,
    list_new_files,
    select_files,
)
from agent.wire.backup_messages import DESCRIPTION_BYTES_MAX, SUBJECTS_MAX, BackupDescription
from agent.wire.messagepack_codec import pack, unpack


def group(title, size, residency=(), *, is_only_copy=True):
    return FileGroup(title, residency, {title.encode(): size}, is_only_copy)


def test_only_copies_get_the_room_first_and_those_that_do_not_fit_are_named():
    files = [group("copied", 30, is_only_copy=False), group("huge", 5 << 30), group("large", 60), group("small", 20)]
    chosen = select_files(files, 100, "the limit", (), (), "DE")
    assert [*chosen.sizes] == [b"small", b"large"]
    assert chosen.describe_lacking() == "huge (5.0 GiB do not fit into the limit)"


def test_a_shared_file_counts_once():
    files = [FileGroup(name, (), {b"base": 90, name.encode(): 5}) for name in "ab"]
    assert not select_files(files, 100, "the limit", (), (), "DE").lacking


def test_a_backup_goes_only_where_all_its_files_may_be():
    files = [group("european", 1, ("DE", "FR")), group("german", 2, ("DE",)), group("french", 3, ("FR",))]
    chosen = select_files(files, 100, "the limit", {"DE", "FR", "US"}, (), "DE")
    assert ([*chosen.sizes], chosen.places, chosen.has_residency) == ([b"european", b"german"], {"DE"}, True)
    assert chosen.lacking == ["french (this site is outside FR)"]
    assert len(select_files(files, 100, "the limit", (), (), "DE").sizes) == 3, "a directory is part of the site"


def test_a_file_with_another_copy_costs_no_holder():
    chosen = select_files([group("german", 1, ("DE",), is_only_copy=False)], 100, "the limit", {"DE", "FR"}, (), "DE")
    assert (chosen.sizes, chosen.places, chosen.lacking) == ({}, {"DE", "FR"}, [])


def test_a_file_that_no_holder_may_get_is_named():
    chosen = select_files([group("german", 1, ("DE",))], 100, "the limit", {"FR"}, (), "DE")
    assert chosen.lacking == ["german (no running holder is within DE)"]


def test_a_last_copy_outside_its_residency_reaches_no_holder_in_this_country():
    chosen = select_files([group("french", 1, ("FR",))], 100, "the limit", {"DE", "FR"}, (), "DE")
    assert (chosen.sizes, chosen.lacking) == ({}, ["french (this site is outside FR)"])


def test_an_only_copy_is_new_until_a_backup_has_considered_it_with_its_present_residency():
    known = [group("small", 1), group("huge", 5000)]
    marks = select_files(known, 100, "the limit", (), (), "DE").marks
    later = [group("pushed", 1), group("copied", 1, is_only_copy=False), replace(group("job", 1), is_changing=True)]
    assert list_new_files([*known, *later], marks) == ["pushed"]
    assert list_new_files([group("small", 1, ("DE",))], marks) == ["small"]


def test_a_later_residency_excludes_only_the_backups_with_its_files():
    files = [group(f"model {number:04}", 1) for number in range(SUBJECTS_MAX + 1)]
    chosen = select_files(files, 1 << 20, "the limit", {"DE", "FR"}, (), "DE")
    assert chosen.lacking == ["model 2000 (a backup takes at most 2,000 models, jobs and datasets)"]
    packed = pack(BackupDescription(bytes(32), 1, 1.0, 1.0, bytes(32), subjects=b"".join(chosen.subjects)))
    assert len(packed) < DESCRIPTION_BYTES_MAX
    backup = unpack(BackupDescription, packed)
    inside, outside = (FileLabels({compute_subject(title): [("DE",)]}) for title in ("model 1999", "model 2000"))
    assert (inside.excludes(backup, "FR"), inside.excludes(backup, "DE")) == (True, False)
    assert not outside.excludes(backup, "FR")
