"""The latest log records of all processes are kept in a bounded file, without secrets."""

import io
import json
import logging

import pytest

from agent.drivers.telemetry import recent_log
from agent.drivers.telemetry.recent_log import keep_origins, keep_recent, read_recent
from agent.logic.training.origin_policy import OPERATOR, Recipient
from agent.wire.origin import Origin


@pytest.fixture
def path(tmp_path):
    return tmp_path / "recent.log"


def logged(path, *texts, process="control"):
    end = keep_recent(path, process)
    for text in texts:
        logging.getLogger("atoll.test").warning("%s", text)
    end()


def texts(path, count=100, **options):
    return [record["text"] for record in read_recent(path, count, **options)[0]]


def test_records_of_several_processes_are_read_in_order(path):
    logged(path, "one", "password=hunter2")
    logged(path, "two", process="gateway")
    records, _ = read_recent(path, 100)
    assert [(record["process"], record["level"], record["text"]) for record in records] == [
        ("control", "warning", "one"),
        ("control", "warning", "password=[hidden]"),
        ("gateway", "warning", "two"),
    ]
    assert path.stat().st_mode & 0o777 == 0o600
    assert texts(path, 1) == ["two"]
    assert texts(path, since=records[-1]["at"] + 1) == []
    assert texts(path, bytes_max=150) == ["two"]


def test_errors_of_jobs_that_an_earlier_release_has_logged_are_read_without_their_text(path):
    end = keep_recent(path, "control")
    for name in ("atoll.site", "atoll.jobs"):
        logging.getLogger(name).warning("job ill-1: Initialise failed: it has %s", name)
    end()
    assert [text.partition("failed: ")[2] for text in texts(path)] == ["[hidden]", "it has atoll.jobs"]


def test_exceptions_are_kept_with_their_traceback(path):
    end = keep_recent(path, "control")
    try:
        path.with_name("none").read_text()
    except OSError:
        logging.getLogger("atoll.test").exception("failed")
    end()
    (text,) = texts(path)
    assert text.startswith("failed\nTraceback")
    assert "No such file" in text.splitlines()[-1]


def test_a_worker_with_data_names_the_exception_of_a_failed_task_without_its_text(path, monkeypatch):
    monkeypatch.setattr(logging.getLogger(), "handlers", [])
    end = keep_recent(path, "streams")
    logging.getLogger("atoll.test").error("failed", exc_info=ExceptionGroup("tasks", [KeyError("patient 7")]))
    end()
    assert json.loads(path.read_text())["text"] == "failed\nTraceback:\nKeyError"


def test_a_mark_leaves_out_what_was_read_also_after_the_file_was_replaced(path, monkeypatch):
    monkeypatch.setattr(recent_log, "FILE_BYTES_MAX", 1000)
    logged(path, "first")
    _, mark = read_recent(path, 100)
    assert read_recent(path, 100, after=mark) == ([], mark)
    logged(path, "second", "x" * 1000, "third")
    assert path.with_name("recent.log.1").exists()
    assert texts(path, after=mark) == ["second", "x" * 1000, "third"]
    logged(path, *(f"{number:0200}" for number in range(21)))
    sizes = [file.stat().st_size for file in path.parent.iterdir()]
    assert len(sizes) <= 2
    assert max(sizes) < 2000


def test_a_disk_that_refuses_costs_no_more_than_the_records(tmp_path):
    logged(tmp_path / "missing" / "recent.log", "one")
    assert read_recent(tmp_path / "missing" / "recent.log", 10) == ([], "")


def test_only_the_operator_reads_the_values_in_a_data_workers_records_until_they_are_forgotten(path, monkeypatch):
    journal, name = io.StringIO(), "Meier"
    monkeypatch.setattr(logging.getLogger(), "handlers", [logging.StreamHandler(journal)])
    path.write_text('{"at": 1, "process": "streams", "name": "old", "text": "an earlier release skips Meier"}\n')
    end = keep_recent(path, "streams")
    logging.getLogger("atoll.test").warning("skips %r", name, exc_info=OSError(name))
    logging.getLogger("library").warning(name)
    end()
    logged(path, "ready")
    assert [name in text for text in texts(path, recipient=OPERATOR)] == [True, True, True, False]
    assert texts(path)[1].startswith("skips [hidden]")
    assert name not in str(read_recent(path, 100)) + journal.getvalue()
    assert texts(path, origins=[Origin("source", "bed", ("DE",))]) == ["ready"]
    recent_log.forget_quotes(path)
    assert name not in path.read_text()
    assert texts(path, recipient=OPERATOR) == ["ready"]


def write_frames(path, *times):
    path.write_text("".join(json.dumps({"at": at, "process": "streams", "text": "a frame"}) + "\n" for at in times))


def times_told(path, recipient):
    return [record["at"] for record in read_recent(path, 9, recipient=recipient)[0]]


@pytest.mark.parametrize("removed_at", [30, 5])  # the clock may have been set back
def test_records_stay_closed_after_their_source_is_removed(tmp_path, removed_at):
    keep_origins(path := tmp_path / "recent.log", [Origin("source", "", ("DE",))], 10)
    write_frames(path, 20)
    keep_origins(path, [], removed_at)
    write_frames(path, 20, 40)
    keep_origins(path, [], 50)
    assert [times_told(path, Recipient("elsewhere", place)) for place in ("US", "DE")] == [[40], [20, 40]]


@pytest.mark.parametrize("is_damaged", [False, True])
def test_only_the_site_gets_records_whose_origins_are_unknown(tmp_path, is_damaged):
    write_frames(path := tmp_path / "recent.log", 20)
    if is_damaged:
        (tmp_path / "recent.log.origins").write_text("[[{")
    keep_origins(path, [], 30)
    assert (times_told(path, Recipient("elsewhere", "DE")), times_told(path, OPERATOR)) == ([], [20])


def test_the_log_tells_other_sites_no_metrics_of_a_job(tmp_path):
    record = {"at": 1, "text": "job j ended after 2 rounds, model ab12, accuracy 0.618"}
    (path := tmp_path / "recent.log").write_text(json.dumps(record) + "\n")
    assert "0.618" not in str(read_recent(path, 9))
    assert read_recent(path, 9, recipient=OPERATOR)[0] == [record]
