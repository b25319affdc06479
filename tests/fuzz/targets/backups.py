"""A backup: whole, or its tar or gzip file, which gets its checksums and is encrypted here."""

import gzip
import io
from contextlib import closing
from unittest.mock import patch

from agent.cli.shared.output import clean, utc
from agent.drivers.system import age_encryption
from agent.features.backups.cli.backup_file import SETTINGS, read_about, read_backup, write_backup
from agent.foundation.errors import Corruption, UsageError
from tests.fuzz.mutations import mutate_tar
from tests.fuzz.samples import with_tar_checksums

REFUSALS = (Corruption, UsageError)
PASSPHRASE = "passphrase"
ABOUT = {"atoll": "1.0", "made_at": 1.7e9, "site": "ab" * 32, "name": "a", "cluster": "cd" * 32, "database": 1}
mutate = mutate_tar
with_cheap_keys = patch.multiple(age_encryption, WORK=1, WORK_MAX=4)
"""Deriving a key takes half a second on purpose."""


class File(io.BytesIO):
    name = "backup"


@with_cheap_keys
def seeds():
    file, names = File(), (SETTINGS, "state/atoll.db", "state/identity/schlüssel")
    write_backup(file, PASSPHRASE, ABOUT, [(name, io.BytesIO(b"# content")) for name in names])
    packed = age_encryption.DecryptedReader(File(file.getvalue()), PASSPHRASE).read(1 << 16)
    return [file.getvalue(), packed, gzip.decompress(packed)[: 11 * 512]]


@with_cheap_keys
def run(data, _folder):
    if not data.startswith(b"age"):
        with closing(age_encryption.EncryptedWriter(file := File(), PASSPHRASE)) as writer:
            writer.write(data if data.startswith(b"\x1f") else gzip.compress(with_tar_checksums(data), 1))
        data = file.getvalue()
    # The steps of ``atoll restore``.
    parts = read_backup(File(data), PASSPHRASE)
    about = read_about(next(parts)[1], 1)
    next(parts)[1].text(1 << 20)
    for name, part in parts:
        assert ".." not in name.split("/")
        assert "\0" not in name
        while part.read(1 << 16):
            pass
    return clean(about["name"]), about["site"][:8], utc(about["made_at"])
