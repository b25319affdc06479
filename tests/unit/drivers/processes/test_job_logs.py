"""Logs of jobs: what is kept, and how much."""

from pathlib import Path

from agent.drivers.processes import job_logs
from agent.drivers.processes.job_logs import JobLogs, shorten


def log_of(jobs_dir: Path, job: str, text: str) -> Path:
    path = jobs_dir / job / "work.log"
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)
    return path


def test_the_end_of_a_log_outlives_its_job_and_what_comes_later_follows(tmp_path, monkeypatch):
    monkeypatch.setattr(job_logs, "KEPT_BYTES", 10)
    logs = JobLogs(tmp_path)
    assert logs.read("a-00000001") == ""
    log_of(tmp_path, "a-00000001", "0123456789abcdef")
    assert logs.read("a-00000001") == "6789abcdef"
    logs.keep("a-00000001")
    assert logs.read("a-00000001") == "6789abcdef"
    log_of(tmp_path, "a-00000001", "XY")  # an export after its end
    assert logs.read("a-00000001") == "89abcdefXY"


def test_no_line_is_shown_twice_while_the_job_s_folder_is_deleted(tmp_path):
    logs = JobLogs(tmp_path)
    log_of(tmp_path, "a-00000001", "round 1")
    for _ in range(2):
        logs.keep("a-00000001")
        assert logs.read("a-00000001") == "round 1"


def test_the_oldest_logs_go_and_jobs_without_output_have_none(tmp_path, monkeypatch):
    monkeypatch.setattr(job_logs, "LOGS_MAX", 2)
    logs = JobLogs(tmp_path)
    for number, text in enumerate(("one", "", "three", "four")):
        log_of(tmp_path, f"a-0000000{number}", text)
        logs.keep(f"a-0000000{number}")
    assert sorted(path.name for path in (tmp_path / ".logs").iterdir()) == ["a-00000002.log", "a-00000003.log"]


def test_a_process_goes_on_writing_to_a_shortened_log(tmp_path, monkeypatch):
    monkeypatch.setattr(job_logs, "KEPT_BYTES", 4)
    path = tmp_path / "work.log"
    with path.open("ab", buffering=0) as file:
        file.write(b"0123456789")
        shorten(path)
        assert path.read_bytes() == b"6789"
        file.write(b"ab")
    assert path.read_bytes() == b"6789ab"
