"""Files that the passphrase opens, but that are no proper backups."""

import gzip
import io
import json

import pytest

from agent.features.backups.cli.backup_file import read_about, read_backup, write_backup
from agent.foundation.errors import Corruption
from tests.fuzz.targets import backups
from tests.fuzz.targets.deb_files import member

SETTINGS = member("atoll.toml", b"# none")


def about(**changes):
    return member("backup.json", json.dumps({"format": 1, **backups.ABOUT, **changes}).encode())


CONTENTS = {
    "cut gzip header": b"\x1f\x8b\x08",
    "damaged gzip": gzip.compress(about())[:10] + b"\xff" * 9,
    "no files": bytes(1024),
    "no settings": about(),
    "no JSON": member("backup.json", b"{") + SETTINGS,
    "no keys": member("backup.json", b"{}") + SETTINGS,
    "wrong type": about(format="1") + SETTINGS,
    "impossible time": about(made_at=1e308) + SETTINGS,
    "settings are no text": about() + member("atoll.toml", b"a\xff"),
    "cut database": about() + SETTINGS + member("state/atoll.db", bytes(999))[:600],
}


@pytest.mark.parametrize("name", CONTENTS)
def test_a_wrong_content_is_refused(name):
    backups.run(about() + SETTINGS, None)
    with pytest.raises(Corruption):
        backups.run(CONTENTS[name], None)


@pytest.mark.slow
@pytest.mark.parametrize(("has_totals", "form"), [(False, 1), (True, 2)])
def test_a_backup_with_totals_has_the_format_that_earlier_releases_refuse_as_newer(has_totals, form):
    write_backup(
        file := io.BytesIO(), "secret", backups.ABOUT | {"has_totals": has_totals}, [("atoll.toml", io.BytesIO())]
    )
    file.seek(0)
    parts = read_backup(file, "secret")
    assert read_about(next(parts)[1], backups.ABOUT["database"])["format"] == form
    parts.close()
