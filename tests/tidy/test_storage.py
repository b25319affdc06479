"""``state_files`` replaces files, ``sqlite_files`` opens stores, and a store's SQL stays in its module."""

import re
from pathlib import Path

import pytest

AGENT = Path(__file__).parents[2] / "agent"
# ``str.replace`` takes two arguments, and ``datetime.replace`` takes keywords.
RENAMES = r"\bos\.(replace|renames?)\b|\bshutil\.move\b|\.rename\((?!index=)|\.replace\((?:[^,()=]|\([^()]*\))+\)"
SYNCS = r"\bos\.f(data)?sync\b|from os import .*(sync|rename|replace)"
OVERWRITES = r"""\.write_(text|bytes)\b|\bopen\([^\n]*"w[b+]*"|\bO_TRUNC\b"""
CONNECTS = r"\bsqlite3\.(connect\b|Connection\()|from sqlite3 import|import sqlite3 as"

OTHER_RENAMES = {
    "cli/jobs/fine_tuned_folder.py": 2,  # from here on: folders
    "features/backups/cli/recovery/installation.py": 2,
    "features/learning/daemon/waiting_requests.py": 2,
    "features/learning/daemon/sample_backups.py": 2,
    "features/backups/cli/restore.py": 2,
    "daemon/enrolment/cloned_state.py": 1,
    "drivers/processes/unpacked_wheels.py": 2,
    "drivers/system/keystore.py": 1,
    "installer/version_folders.py": 2,  # a folder and a link
    "cli/jobs/dry_run_simulation.py": 2,  # from here on: large working files
    "cli/models/hugging_face/resumable_download.py": 1,
    "daemon/storage/database_copy.py": 1,
    "drivers/training/aggregation_process.py": 2,
    "drivers/training/processes.py": 2,
    "drivers/training/shard_folders.py": 2,
    "features/launcher/drivers/launched_round.py": 1,
    "features/language/workers/convert/model_builder.py": 1,
    "workers/training/hugging_face/publishing.py": 1,
    "drivers/blobs/file_writing.py": 3,  # from here on: the new name is the change
    "features/streams/drivers/outbox.py": 1,
    "drivers/database/sqlite_files.py": 1,
    "drivers/database/store_downgrade.py": 1,
    "drivers/database/store_opening.py": 2,
    "drivers/telemetry/recent_log.py": 1,
    "drivers/training/privacy_filter_process.py": 2,
    "installer/installer.py": 1,
}
OTHER_SYNCS = {
    "cli/cluster/audit.py": 1,  # from here on: new files
    "cli/models/hugging_face/resumable_download.py": 1,
    "features/backups/cli/backup.py": 1,
    "features/backups/cli/restore.py": 1,
    "drivers/blobs/file_writing.py": 4,
    "features/learning/drivers/sample_store.py": 1,
    "cli/site/new_site_files.py": 1,  # from here on: changes in place
    "drivers/database/audit_write_ahead_journal.py": 1,
    "features/streams/drivers/outbox.py": 1,
    "drivers/telemetry/recent_log.py": 1,
    "drivers/system/directory_fsync_and_listing.py": 1,
}
FEATURE = re.compile(r"^features/\w+/")
KEEPERS_OF_STATE = ("config/", "daemon/", "drivers/", "gateway/", "installer/")
WORKERS_WITH_STATE = ("features/learning/workers/", "features/streams/workers/")
OTHER_OVERWRITES = {
    "config/example.py": 1,  # from here on: a command's output
    "features/streams/workers/annotated_video.py": 1,
    "features/web_ui/daemon/page/deployment.py": 1,  # from here on: working files of another process
    "features/launcher/drivers/attempt_folder.py": 2,
    "features/launcher/drivers/guard.py": 1,
    "features/model_servers/drivers/model_archive.py": 1,
    "features/launcher/drivers/rank.py": 2,
    "drivers/processes/files_passed_to_workers.py": 1,
    "drivers/training/row_files.py": 1,
    "drivers/training/shard_folders.py": 1,
    "drivers/datasets/sharding/shard_cutting.py": 1,
    "features/privacy/drivers/secure_sums.py": 2,
    "features/privacy/drivers/isolated_training.py": 1,
    "drivers/blobs/file_writing.py": 1,  # the map of a download
    "features/learning/drivers/sample_store.py": 1,  # a new picture
    "drivers/processes/job_logs.py": 1,  # a log that a process has open
}
TABLES = {
    "features/web_ui/drivers/history_file.py": "points",
    "features/streams/drivers/inbox_store.py": "inbox_entries",
    "features/streams/drivers/outbox.py": "events",
    "features/learning/drivers/sample_store.py": "samples|disputes|facts|periods|origins|requests|provenance",
    "features/streams/drivers/totals_store.py": "series|labels|quarters|seen|recordings",
    "features/applications/drivers/usage_store.py": "usage_ledgers|usage_rows",
    "features/streams/workers/sources/folder.py": "finished|progress|failed_files",
}
"""``atoll.db`` is not listed: features read their own rows of it through ``Store``."""


@pytest.fixture(scope="module")
def sources():
    found = {str(path.relative_to(AGENT)): path.read_text() for path in AGENT.rglob("*.py")}
    del found["drivers/system/state_files.py"]
    return found


def count_uses(pattern, sources):
    counts = {name: len(re.findall(pattern, text)) for name, text in sources.items()}
    return {name: count for name, count in counts.items() if count}


def select_with(sources, *words):
    """Spares the patterns most of the files."""
    return {name: text for name, text in sources.items() if any(word in text for word in words)}


def test_no_file_is_replaced_by_hand(sources):
    renaming = select_with(sources, ".rename", ".replace", ".move")
    assert count_uses(RENAMES, renaming) == OTHER_RENAMES, "use replace_file or move_into_place"
    syncing = select_with(sources, "os.f", "from os ")
    assert count_uses(SYNCS, syncing) == OTHER_SYNCS, "use replace_file or move_into_place"


def test_no_state_is_overwritten_in_place(sources):
    keepers = {
        name: text
        for name, text in sources.items()
        if FEATURE.sub("", name).startswith(KEEPERS_OF_STATE) or name.startswith(WORKERS_WITH_STATE)
    }
    assert count_uses(OVERWRITES, keepers) == OTHER_OVERWRITES, "use replace_file"


def test_no_store_is_opened_by_hand(sources):
    allowed = {"drivers/database/sqlite_files.py", "workers/data/sqlite_query.py"}  # the second reads users' data
    assert count_uses(CONNECTS, select_with(sources, "sqlite3")).keys() == allowed, "use open_store"


@pytest.mark.parametrize("module", TABLES)
def test_the_sql_of_a_store_stays_in_its_module(sources, module):
    statement = rf'(?i)"(select .* from|delete from|(insert|replace) .*into|update) ({TABLES[module]})\b'
    assert count_uses(statement, select_with(sources, ".execute")).keys() == {module}
