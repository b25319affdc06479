"""``agent.cli.jobs.status``: a job from the file to its last round."""

import json
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest.mock import AsyncMock

import pytest

from agent.cli.jobs import status
from agent.cli.jobs.status import _standing
from agent.wire.answers.jobs import JobDetails, JobRow
from agent.wire.catalog_documents import Job, Stamp

if TYPE_CHECKING:
    from conftest import Atoll, CannedSite

ID = "digits-00000001"
SPEC = """
name = "digits"
recipe = "mnist-2nn"
dataset = "mnist"
rounds = 3
residency = ["DE"]
"""


def change(state: str, number: int, **more: Any) -> dict[str, Any]:
    return {
        "id": ID,
        "state": state,
        "epoch": 1,
        "round": number,
        "rounds": 3,
        "aggregator": "berlin",
        "reason": "",
        "accuracy": None,
        "loss": None,
        "samples": None,
        "participants": None,
        **more,
    }


@pytest.fixture
def spec(tmp_path: Path) -> Path:
    path = tmp_path / "job.toml"
    path.write_text(SPEC)
    return path


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status, "RECONNECT_PAUSE_S", 0.0)


def test_a_job_is_signed_by_the_admin_and_taken(
    canned: "CannedSite", atoll: "Atoll", founded: Path, admin_of: Callable[[Path], None], spec: Path
) -> None:
    admin_of(founded)
    found = atoll("job", "submit", spec, "--config", founded)
    assert found.err == ""
    assert found.out == f"submitted {ID} (committee of 1)\n"
    (body,) = canned.bodies
    assert isinstance(body, Job)
    assert (body.rounds, body.residency) == (3, ("DE",))
    assert canned.stamps == [Stamp(1_700_000_000_000, 4)]


def test_a_wrong_job_is_told_whole_before_anything_is_asked(
    canned: "CannedSite", atoll: "Atoll", founded: Path, spec: Path
) -> None:
    spec.write_text(SPEC + 'rouns = 4\nbatch = "x"\n')
    found = atoll("job", "submit", spec, "--config", founded)
    assert found.code == 1
    assert "line 7: unknown key 'rouns'; did you mean 'rounds'?" in found.err
    assert "line 8: batch is the text 'x'; it must be a whole number" in found.err
    assert canned.bodies == []


def test_a_file_that_is_no_text_or_no_toml_is_told(atoll: "Atoll", founded: Path, tmp_path: Path) -> None:
    path = tmp_path / "job.toml"
    path.write_bytes(b"name = 'K\xf6ln'")
    assert "line 1 has a character that cannot be read" in atoll("job", "submit", path, "--config", founded).err
    path.write_text("= 1")
    said = atoll("job", "submit", path, "--config", founded).err
    assert "is not valid TOML" in said
    assert "try: correct the syntax" in said
    assert "cannot be read" in atoll("job", "submit", tmp_path, "--config", founded).err


def test_without_the_admin_key_nothing_is_submitted(
    canned: "CannedSite", atoll: "Atoll", founded: Path, spec: Path, tmp_path: Path
) -> None:
    found = atoll("job", "submit", spec, "--config", founded, "--admin-key", tmp_path / "none")
    assert found.code == 1
    assert "there is no admin key" in found.err
    assert canned.bodies == []


def test_watching_prints_a_line_for_each_change_and_ends_with_the_job(canned: "CannedSite", atoll: "Atoll") -> None:
    canned.changes = [
        change("waiting", 0),
        change("running", 1, accuracy=0.5, loss=1.25, samples=1200, participants=2),
        change("running", 1, accuracy=0.5, loss=1.25, samples=1200, participants=2),
        change("finished", 3),
    ]
    found = atoll("job", "watch", ID)
    assert found.code == 0
    lines = found.out.splitlines()
    assert len(lines) == 3
    assert "accuracy 0.5000  loss 1.2500  2 updates, 1200 samples  aggregator berlin (election 1)" in lines[1]


@pytest.mark.parametrize("done", [1.5, 2.0])
def test_a_job_whose_rounds_were_over_before_its_epochs_says_so(
    canned: "CannedSite", atoll: "Atoll", done: float
) -> None:
    canned.changes = [change("finished", 10_000, rounds=10_000, epochs=2, epochs_done=done)]
    told = f"EPOCHS NOT DONE: round 10,000 was the job's last, after {done:g} of its 2 epochs"
    assert (told in atoll("job", "watch", ID).out) == (done < 2)


@pytest.mark.parametrize("state", ["failed", "cancelled"])
def test_a_job_that_did_not_finish_is_exit_code_1(canned: "CannedSite", atoll: "Atoll", state: str) -> None:
    canned.changes = [change(state, 1, reason="too few updates")]
    found = atoll("job", "watch", ID)
    assert (found.code, "too few updates" in found.out) == (1, True)


def test_a_stream_that_ends_early_is_taken_up_again_without_repetition(
    canned: "CannedSite", atoll: "Atoll", monkeypatch: pytest.MonkeyPatch
) -> None:
    canned.changes = [change("running", 1)]

    def later(_: float) -> None:
        canned.changes = [change("running", 1), change("finished", 3)]

    monkeypatch.setattr(time, "sleep", later)
    found = atoll("job", "watch", ID, "--json")
    assert found.code == 0
    assert [json.loads(line)["round"] for line in found.out.splitlines()] == [1, 3]


def test_an_agent_that_stays_away_is_told(
    canned: "CannedSite", atoll: "Atoll", socket_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    canned.changes = [change("running", 1)]
    monkeypatch.setattr(status, "RECONNECT_S", 0.0)
    moved = socket_path.with_name("moved")

    def gone(_: float) -> None:
        if socket_path.exists():
            socket_path.rename(moved)

    monkeypatch.setattr(time, "sleep", gone)
    found = atoll("job", "watch", ID)
    moved.rename(socket_path)
    assert found.code == 1
    assert "no agent responds" in found.err


def test_an_unknown_job_is_told_at_once(atoll: "Atoll") -> None:
    found = atoll("job", "watch", "other-00000001")
    assert (found.code, "no job other-00000001" in found.err) == (1, True)
    assert atoll("job", "show", "other-00000001").code == 1


def test_jobs_are_listed_and_one_is_shown_with_who_was_counted(atoll: "Atoll") -> None:
    assert "1/3" in atoll("job", "list").out
    found = atoll("job", "show", ID).out
    assert "berlin (600)" in found
    assert "0.8750" in found
    assert "committee: berlin, paris, rome" in found
    assert json.loads(atoll("job", "list", "--json").out)["jobs"][0]["id"] == ID
    assert json.loads(atoll("job", "show", ID, "--json").out)["rounds_done"][0]["round"] == 1


def test_the_dates_by_which_a_job_begins_and_ends_are_shown(canned: "CannedSite", atoll: "Atoll") -> None:
    canned.job_troubles = {"round": 0, "begin_by": 1.7e9, "end_by": 1.8e9}
    shown = atoll("job", "show", ID).out
    assert "fails if it has not completed a round by 2023-11-14 22:13:20Z" in shown
    assert "fails if it is not over by 2027-01-15 08:00:00Z" in shown


def test_who_took_part_and_was_not_counted_is_said_in_one_line(
    canned: "CannedSite", atoll: "Atoll", monkeypatch: pytest.MonkeyPatch
) -> None:
    missed = [{"site": "ab", "name": "slow", "reason": f"reason {number}"} for number in (1, 2)]
    rows = [
        {**ROUND, "round": number, "left_out": left} for number, left in ((1, missed[:1]), (2, missed[1:]), (3, []))
    ]

    async def job(name: str, **_page: int) -> dict[str, Any]:
        return {
            "dataset": "digits",
            **change("finished", 3),
            "id": name,
            "committee": [],
            "participants": [],
            "rounds_done": rows,
        }

    monkeypatch.setattr(canned, "job", job)
    canned.changes = [change("finished", 3)]
    line = "NOT COUNTED: slow was expected but left out in 2 of 3 rounds (the last time: reason 2)"
    assert line in atoll("job", "show", ID).out
    assert line in atoll("job", "watch", ID).out


ROUND = {
    "epoch": 1,
    "aggregator": "berlin",
    "parameters": "12" * 32,
    "committed_at": 1.7e9,
    "counted": [{"name": "berlin", "samples": 600}],
    "accuracy": 0.875,
}
RESULT = {
    "round": 3,
    "parameters": "ab" * 32,
    "accuracy": 0.9,
    "loss": 0.4,
    "chance": 0.9,
    "images": 600,
    "is_at_chance": True,
}


def test_the_last_line_of_a_watch_tells_what_the_job_has_made(canned: "CannedSite", atoll: "Atoll") -> None:
    best = {**RESULT, "round": 2, "accuracy": 0.95, "is_at_chance": False}
    canned.changes = [change("finished", 3, final=RESULT, best=best, published="digits:a")]
    shown = atoll("job", "watch", ID).out
    assert "the result (round 3): accuracy 0.9000, loss 0.4000 on 600 samples held out" in shown
    assert "the best round (round 2): accuracy 0.9500" in shown
    assert "NOTHING WAS LEARNED" in shown
    assert "published as digits:a" in shown


def test_a_better_round_with_fewer_held_out_rows_is_explained(canned: "CannedSite", atoll: "Atoll") -> None:
    line = "round 3 scored better than round 2, but on fewer held-out rows"
    canned.changes = [change("finished", 3)]
    canned.job_troubles = {"best": {**RESULT, "round": 2}}
    assert "scored better" not in atoll("job", "show", ID).out
    canned.job_troubles["better_round"] = 3
    assert line in atoll("job", "show", ID).out
    assert line in atoll("job", "watch", ID).out


@pytest.mark.parametrize("results", [["not_measured"], []])
def test_too_few_rows_do_not_prove_that_nothing_was_learned(canned: "CannedSite", atoll: "Atoll", results) -> None:
    checks = [{"name": "learning", "result": result, "reason": "too few rows"} for result in results]
    canned.changes = [change("finished", 3, final={**RESULT, "chance": 0.65}, checks=checks)]
    shown = atoll("job", "watch", ID).out
    assert "accuracy 0.9000" in shown
    assert "NOTHING WAS LEARNED" not in shown


@pytest.mark.parametrize(
    ("noise", "final", "said", "unsaid"),
    [
        (None, RESULT, "the published file was evaluated at no site", "NOISE"),
        (None, None, "no site with data was available", "epsilon"),
        (None, None, "the loss is not finite; `atoll logs` at a site with data", "epsilon"),
        (9.4, RESULT, "each count of each site is off by about 9 of", "no site with data"),
        (9.4, None, "only the built-in metrics of a classifier", "NOISE"),
        (0.0, None, "no metrics leave a site with unit", "no site with data"),
    ],
)
def test_a_job_with_epsilon_says_that_its_metrics_have_noise_or_why_it_has_none(
    canned: "CannedSite", atoll: "Atoll", noise: float | None, final: Any, said: str, unsaid: str
) -> None:
    canned.changes = [change("finished", 3, final=final, published="digits:a", metrics_noise=noise)]
    shown = atoll("job", "watch", ID).out
    assert said in shown
    assert unsaid not in shown


def test_a_job_s_rule_and_bits_are_shown_unless_they_are_the_usual_ones() -> None:
    told = {"rule": "trimmed", "bad_sites_max": 2, "update_bits": 4}
    assert [*status._settings(JobDetails.read(told))] == [
        "rule: trimmed, bad_sites_max = 2",
        "updates: 4 bits for each value",
    ]
    assert not [*status._settings(JobDetails.read({"rule": "mean", "bad_sites_max": None, "update_bits": 32}))]


def test_submitting_and_watching_as_json_is_one_object_a_line(
    canned: "CannedSite", atoll: "Atoll", founded: Path, admin_of: Callable[[Path], None], spec: Path
) -> None:
    admin_of(founded)
    canned.changes = [change("running", 1), change("finished", 3, final=RESULT, best=RESULT)]
    found = atoll("job", "submit", spec, "--watch", "--json", "--config", founded)
    lines = [json.loads(line) for line in found.out.splitlines()]
    assert found.code == 0
    assert [line.get("state") for line in lines] == [None, "running", "finished"]
    assert lines[-1]["final"]["accuracy"] == 0.9


def test_accuracy_is_told_with_the_round_that_it_is_of(canned: "CannedSite", atoll: "Atoll") -> None:
    judged = {"accuracy": 0.5, "loss": 1.25, "samples": 1200, "participants": 2}
    canned.changes = [
        change("running", 1, **judged, evaluated_round=0),
        change("running", 2, **judged, evaluated_round=1),
        change("finished", 3, **judged, evaluated_round=3),
    ]
    first, second, last = atoll("job", "watch", ID).out.splitlines()
    assert "loss 1.2500  before training  2 updates" in first
    assert "loss 1.2500  after round 1  2 updates" in second
    assert "loss 1.2500  2 updates" in last


def test_why_a_site_has_no_update_stands_under_its_reason(canned: "CannedSite", atoll: "Atoll") -> None:
    canned.standing = "attempt failed: no room: 3 GiB"
    (row,) = (line for line in atoll("job", "show", ID).out.splitlines() if "no room" in line)
    assert [part.strip() for part in row.split("  ") if part] == ["berlin", "attempt failed", "no room: 3 GiB"]
    assert _standing("gave up: no ro", "no room: 3 GiB") == ("gave up", "no room: 3 GiB")


# --- metrics with other names ---------------------------------------------------------------------
OWN = {"mae": 2.5, "r2": 0.875}
SITES = [
    {"name": "rome", "samples": 30, "metrics": {"mae": 3.5, "r2": 0.75}},
    {"name": "bonn", "samples": 10, "metrics": {}},
]


def test_a_watcher_sees_every_metric_and_what_each_site_has_found_once_a_round(
    canned: "CannedSite", atoll: "Atoll"
) -> None:
    judged = {"metrics": OWN, "sites": SITES, "participants": 2, "samples": 40, "evaluated_round": 1}
    canned.changes = [
        change("running", 2, **judged, left_s=45.0),
        change("running", 2, **judged, left_s=44.0, activity="offered"),
        change("running", 2, **judged, left_s=40.0, trained=0.25),
        change("finished", 3),
    ]
    first, rome, bonn, later, _ = atoll("job", "watch", ID).out.splitlines()
    assert "mae 2.5000  r2 0.8750  after round 1  2 updates, 40 samples" in first
    assert first.endswith("aggregator berlin (election 1)  about 45 s left")
    assert rome == "    rome  mae 3.5000  r2 0.7500  30 samples"
    assert bonn == "    bonn  no metrics  10 samples"
    assert later.endswith("25% of round 3 trained here  about 40 s left")


def test_a_best_metric_that_no_site_reports_is_told_with_the_first_metrics(
    canned: "CannedSite", atoll: "Atoll"
) -> None:
    judged = {"metrics": OWN, "participants": 1, "samples": 4, "evaluated_round": 0}
    why = 'no site reports "auk", which best names; there are mae, r2'
    canned.changes = [change("running", 1, **judged, best_unknown=why), change("finished", 3)]
    assert atoll("job", "watch", ID).out.splitlines()[1] == f"    NO BEST ROUND: {why}"


def test_a_job_is_listed_and_shown_with_its_own_metrics(
    canned: "CannedSite", atoll: "Atoll", monkeypatch: pytest.MonkeyPatch
) -> None:
    counted = [{"name": site["name"], "samples": site["samples"], **site["metrics"]} for site in SITES]
    row = {**change("running", 1, metrics=OWN, left_s=600.0), "recipe": "code", "dataset": "d"}
    rounds = [{**ROUND, "round": 1, "accuracy": None, "metrics": OWN, "counted": counted}]

    async def job(name: str, **_page: int) -> dict[str, Any]:
        return {**row, "id": name, "committee": [], "participants": [], "rounds_done": rounds}

    monkeypatch.setattr(canned, "job", job)
    monkeypatch.setattr(canned, "jobs", AsyncMock(return_value=[JobRow.read(row)]))
    assert "mae 2.5000   about 10 min left" in atoll("job", "list").out
    shown = atoll("job", "show", ID).out
    assert "aggregator berlin, about 10 min left" in shown
    assert "accuracy" not in shown
    assert [line.split() for line in shown.splitlines() if "rome  " in line][-1] == [
        "0",
        "rome",
        "30",
        "3.5000",
        "0.7500",
        "-",
    ]
