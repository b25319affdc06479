"""Files that are encrypted to public keys, compared with Debian's ``age``."""

import os
import subprocess
import threading
from contextlib import closing
from pathlib import Path

import pytest

from agent.config.read import parse
from agent.drivers.system.age_encryption import PIECE_BYTES, DecryptedReader
from agent.drivers.system.age_keys import BackupKey, KeyDecryptedReader, encrypting_to
from agent.foundation.errors import ConfigError, Corruption, StoreFault, UsageError

KEY = BackupKey.generate()
CONTENT = os.urandom(5 * PIECE_BYTES)


def encrypt(path, *keys):
    with path.open("wb", buffering=0) as file, encrypting_to(file, [key.recipient for key in keys]) as plain:
        plain.write(CONTENT)
    return path


def decrypt(file, key=KEY):
    with file, closing(KeyDecryptedReader(file, key)) as reader:
        return b"".join(iter(lambda: reader.read(PIECE_BYTES), b""))


@pytest.mark.system
def test_keys_and_files_are_exchanged_with_the_age_program(tmp_path):
    theirs = BackupKey(subprocess.check_output(["age-keygen"], text=True), "age-keygen")
    (tmp_path / "key").write_text(KEY.format_file())
    ours = encrypt(tmp_path / "ours", theirs, KEY)
    assert subprocess.check_output(["age", "--decrypt", "--identity", tmp_path / "key", ours]) == CONTENT
    (tmp_path / "plain").write_bytes(CONTENT)
    with subprocess.Popen(["age", "--recipient", theirs.recipient, tmp_path / "plain"], stdout=subprocess.PIPE) as age:
        assert decrypt(age.stdout, theirs) == CONTENT


def test_a_cut_or_changed_file_is_named(tmp_path):
    path = encrypt(tmp_path / "file", KEY)
    whole = path.read_bytes()
    assert decrypt(path.open("rb")) == CONTENT
    for damaged in (whole[:-1], whole[: -PIECE_BYTES - 16], whole[:9000] + bytes(16) + whole[9016:], whole + b"x"):
        path.write_bytes(damaged)
        with pytest.raises(Corruption):
            decrypt(path.open("rb"))


def test_another_key_or_a_passphrase_is_refused_with_the_remedy(tmp_path):
    path = encrypt(tmp_path / "file", BackupKey.generate())
    with pytest.raises(UsageError, match="does not open with this key"):
        decrypt(path.open("rb"))
    with path.open("rb") as file, pytest.raises(UsageError, match="atoll recover"):
        DecryptedReader(file, "correct horse")


def test_a_full_disk_and_an_early_close_leave_no_thread(tmp_path):
    before = set(threading.enumerate())
    with pytest.raises(StoreFault, match="No space"):
        encrypt(Path("/dev/full"), KEY)
    with encrypt(tmp_path / "file", KEY).open("rb") as file, closing(KeyDecryptedReader(file, KEY)) as reader:
        assert reader.read(3) == CONTENT[:3]
    assert set(threading.enumerate()) <= before


def test_mixed_up_or_mistyped_keys_are_refused_without_repeating_a_secret():
    secret = KEY.format_file().split()[-1]
    for text in (KEY.recipient, secret[:-1], ""):
        with pytest.raises(UsageError, match="not a key for backups"):
            BackupKey(text, "the file")
    for text in (secret, KEY.recipient[:-1]):
        with pytest.raises(ConfigError, match="public key") as refusal:
            parse(f'[backups]\nrecipients = ["{text}"]')
        assert secret[16:30] not in str(refusal.value)
