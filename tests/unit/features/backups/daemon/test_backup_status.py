"""What the doctor says about a site's backups."""

from pathlib import Path

from agent.features.backups.daemon.backup_status import Round, judge
from agent.features.backups.daemon.destinations import OperatorFolder
from tests.unit.signed_backups import SigningSite

DAY_S = 86_400
BACKUP = SigningSite("shop").describe(b"content", made_at=float(DAY_S))
HELD = {OperatorFolder(None, Path("/mnt/backups")): [BACKUP]}


def finding(last, *, began_at=1.0, day=2, running_s=DAY_S):
    return judge(last, began_at, DAY_S, day * DAY_S, running_s).finding()


def test_a_held_backup_is_good_until_it_is_overdue():
    assert finding(Round(HELD)).evidence == "the last good backup is from 1970-01-02 00:00 UTC, held at /mnt/backups"
    assert [finding(Round(HELD), day=day).severity for day in (3, 4)] == ["ok", "problem"]
    assert finding(Round(HELD, failures=["the disk is full"])).severity == "advice"


def test_a_remark_is_shown_but_raises_no_alert():
    remarked = finding(Round(HELD, remark="without the samples of visits"))
    assert (remarked.severity, remarked.evidence.endswith("; without the samples of visits")) == ("ok", True)


def test_a_backup_that_nobody_confirms_or_of_another_history_does_not_count():
    assert finding(Round(newest=BACKUP, silent=["hub"])).severity == "problem"
    assert finding(Round(HELD), began_at=2.0).severity == "problem"


def test_a_start_raises_no_alarm_but_a_first_check_that_never_ends_does():
    assert finding(Round(silent=["hub"]), running_s=5).severity == "not_measured"
    assert finding(None, running_s=5).severity == "not_measured"
    assert finding(None).severity == "problem"


def test_a_backup_whose_key_is_still_on_the_disk_is_never_good_and_no_problem_yet():
    held, lost = (finding(Round(destinations, unclaimed_key="backup.key")) for destinations in (HELD, {}))
    assert (held.severity, lost.severity, "move backup.key" in held.evidence) == ("advice", "advice", True)
