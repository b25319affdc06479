from dataclasses import replace

from agent.logic.audit import sent_contents
from agent.logic.audit.egress_report import EgressReport
from agent.logic.audit.hash_chain import AuditEntry, Decision

HERE, PARIS = b"h" * 32, b"p" * 32
BLOB = Decision("blob", "", PARIS, (), 10, "risk-1", name="paris", place="FR")


def sent(*decisions):
    report = EgressReport()
    for number, decision in enumerate(decisions, 1):
        report.add(AuditEntry(number, bytes(32), 1000 * number, replace(decision, subject=str(number))))
    return [(row["what"], row["bytes"], row["first_at"], row["last_at"]) for row in report.sent.rows(HERE)]


def test_everything_that_has_left_is_listed_by_its_content():
    assert sent(
        replace(BLOB, content="update"),
        replace(BLOB, content="masked-update"),
        replace(BLOB, content="update"),
        BLOB,
        replace(BLOB, content="of-a-later-release"),
        replace(BLOB, kind="forward", detail="risk:1 trace 00ab"),
        replace(BLOB, kind="outcome", detail="200"),
        replace(BLOB, kind="other", detail="statistics of visits"),
        replace(BLOB, kind="other", detail="statistics of visits", receiver=HERE),
        replace(BLOB, kind="other", detail="samples of visits"),
    ) == [
        ("this site's updates for job risk-1", 20, 1, 3),
        ("this site's masked updates for job risk-1", 10, 2, 2),
        ("files of job or model risk-1", 20, 4, 5),
        ("requests with their inputs, to model risk:1", 10, 6, 6),
        ("statistics of data set visits", 10, 8, 8),
        ("samples of visits", 10, 10, 10),
    ]


def test_jobs_beyond_the_limit_are_counted_without_their_names(monkeypatch):
    monkeypatch.setattr(sent_contents, "ROWS_MAX", 1)
    rows = sent(*(replace(BLOB, detail=job) for job in "abca"))
    assert rows == [("files of job or model a", 20, 1, 4), ("files of job or model (not named)", 20, 2, 3)]
