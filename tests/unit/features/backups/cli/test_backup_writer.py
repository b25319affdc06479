"""What a scheduled backup leaves out, and who decides that."""

import shutil
from contextlib import closing

from agent.config.delegation import needs_delegation, settings_in, why_never
from agent.config.read import load
from agent.drivers.system.age_keys import BackupKey
from agent.features.applications.drivers.usage_store import UsageStore
from agent.features.backups.cli.backup_file import read_backup
from agent.features.backups.cli.backup_writer import write_ordered
from agent.features.backups.logic.backup_order import BackupOrder
from agent.wire.usage_records import LEDGER_ID_BYTES, Ledger, LedgerHead, LedgerPart


def test_keys_and_usage_of_another_residency_are_left_out(founded, tmp_path_factory):
    folder = tmp_path_factory.mktemp("copied")
    shutil.copytree(founded.parent, folder, dirs_exist_ok=True)
    config = folder / founded.name
    config.write_text(config.read_text().replace(str(founded.parent), str(folder)))
    settings = load(config)
    with closing(UsageStore(settings.usage_path)) as store:
        for name, place in (("german-usage", "DE"), ("french-usage", "FR")):
            ledger = Ledger(place.encode().ljust(LEDGER_ID_BYTES), bytes(32), name, 0, ((place,),))
            store.merge([LedgerPart(LedgerHead(ledger, 1, 0), after=0)])

    key, path = BackupKey.generate(), folder / "backup"
    paths = map(str, (path, config, settings.state_dir, settings.admin_socket))
    assert write_ordered(BackupOrder(*paths, (key.recipient,), (), ("DE",), ())).has_labelled_usage
    with path.open("rb") as file:
        content = b"".join(piece for _, part in read_backup(file, key) for piece in iter(part.read, b""))
    assert b"german-usage" in content
    assert b"french-usage" not in content
    assert b"PRIVATE KEY" not in content


def test_an_admin_needs_a_delegation_for_recipients_and_can_never_add_samples():
    recipients, samples = settings_in({"backups": {"recipients": [BackupKey.generate().recipient], "samples": True}})
    assert needs_delegation(recipients)
    assert "only in a site's own file" in why_never(samples)
