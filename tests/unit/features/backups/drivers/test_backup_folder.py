"""Which files in a folder count as backups of a site."""

import os
import shutil

import pytest

from agent.features.backups.drivers.backup_folder import BackupFolder, find_backups, read_stored_backup
from agent.features.backups.logic.backup_signing import select_own
from agent.foundation.errors import Corruption
from agent.logic.identity.certificates import make_root
from tests.unit.signed_backups import LONG_AGO, ROOT, SigningSite


@pytest.fixture
def folder(tmp_path):
    return BackupFolder(tmp_path, ROOT)


def test_backups_are_found_after_a_rename_and_two_recoveries(folder):
    first = SigningSite("old-name")
    renamed = SigningSite("shop", key=first.key)
    second = SigningSite("shop", replaces=[first])
    stored = [second.store(folder, 3.0), renamed.store(folder, 2.0), first.store(folder, 1.0)]
    namesake = SigningSite("old-name").store(folder, 4.0)
    assert find_backups(folder.path, ROOT, "shop") == stored
    assert find_backups(folder.path, ROOT, "old-name") == [namesake]
    assert find_backups(folder.path, ROOT, "renamed-again", [second.id]) == stored
    assert find_backups(stored[0].path.parent, ROOT, "shop") == stored[:1]

    backups = [entry.backup for entry in stored]
    assert select_own([namesake.backup, *backups], SigningSite("shop").identity) == backups


def test_only_the_file_that_a_site_of_this_cluster_has_signed_counts(folder):
    shop = SigningSite("shop")
    good, changed = shop.store(folder, 1.0), shop.store(folder, 2.0)
    changed.path.write_bytes(bytes(100))
    os.utime(changed.path, (1, 1))  # a failing disk leaves the time alone
    unsigned = shutil.copy(good.path, folder.path / "unsigned.backup")
    foreign = SigningSite("shop", root=make_root(os.urandom, LONG_AGO)).store(folder, 3.0)
    shop.key = SigningSite("other").key
    wrongly_signed = shop.store(folder, 4.0)

    assert find_backups(folder.path, ROOT, "shop") == [good]
    for path in (changed.path, unsigned, foreign.path, wrongly_signed.path):
        with pytest.raises(Corruption):
            read_stored_backup(path, ROOT)


def test_a_draft_takes_only_the_next_piece_and_must_match_its_digest(folder):
    backup = SigningSite("shop").describe(b"abcd")
    pieces = [(0, b"ab"), (0, b"ab"), (3, b"d"), (2, b"cde"), (2, b"cx")]
    assert [folder.append(backup, offset, piece) for offset, piece in pieces] == [2, 2, 2, 2, 4]
    with pytest.raises(Corruption):
        folder.complete(backup)
    assert not [*folder.path.glob("*/*")]
