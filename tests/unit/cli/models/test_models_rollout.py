"""``agent.cli.models.rollout`` and what ``apply``, ``rollback`` and ``model push`` do for rollouts."""

import base64
import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from agent.cli.shared.wave_tables import print_progress
from agent.foundation.ids import Digest
from agent.wire.answers.waves import WaveProgress
from agent.wire.catalog_documents import Deployment, Key, ModelVersion, Release, Rollout
from agent.wire.documents.kinds import BODIES
from tests.settings_documents import settings

if TYPE_CHECKING:
    from conftest import Atoll, CannedSite, Outcome

Run = Callable[..., "Outcome"]
TERMS = Rollout("1", 77, (50.0,), observe_s=5.0)
TRIED = Deployment("m", "2", ("berlin",), rollout=TERMS)
OLD = Deployment("m", "1", ("berlin",))
VERSIONS = [ModelVersion("m", v, Digest(bytes(32)), 1, "onnx", ()) for v in "123"]
FILE = '[deployment.m]\nversion = "{}"\nsites = ["berlin"]\n\n[deployment.m.rollout]\nwaves = [50]\nobserve_s = 5\n'


def row(**changes: Any) -> dict[str, Any]:
    site = {
        "name": "berlin",
        "presence": "this site",
        "stage": "trying",
        "requests": 64,
        "errors": 0,
        "p99_ms": 16,
        "gate": "",
    }
    return {
        "model": "m",
        "version": "2",
        "previous": "1",
        "established": "1",
        "is_stopped": False,
        "terms": {
            "observe_s": 5.0,
            "error_rate_max": 0.01,
            "p99_ms_max": 50.0,
            "p99_ratio_max": 2.0,
            "requests_min": 10,
            "is_paused": False,
            "accuracy_min": 0.9,
            "holdout": "digits",
        },
        "waves": [[site], [{**site, "name": "paris", "presence": "alive", "stage": "waiting", "p99_ms": 0}]],
        "here": {"stage": "trying", "reason": "", "waiting": "", "requests": 70, "errors": 0, "p99_ms": 17.0},
        **changes,
    }


@pytest.fixture
def run(atoll: "Atoll", canned: "CannedSite", founded: Path, admin_of: Callable[[Path], None]) -> Run:
    admin_of(founded)
    canned.known = [*VERSIONS, TRIED]
    canned.rollout_rows = [row()]
    return lambda *words: atoll(*words, "--config", founded)


def submitted(canned: "CannedSite") -> Deployment:
    (body,) = canned.bodies
    assert isinstance(body, Deployment)
    return body


@pytest.fixture
def file(tmp_path: Path) -> Callable[[str], Path]:
    def write(version: str) -> Path:
        path = tmp_path / "catalog.toml"
        path.write_text(FILE.format(version))
        return path

    return write


def test_the_status_shows_waves_gates_and_what_each_site_tells(run: Run) -> None:
    found = run("rollout", "status", "m")
    assert found.code == 0
    assert "m: version 2 in place of 1" in found.out
    assert (
        "errors <= 1.00%, p99 <= 50 ms, p99 <= 2 x the previous version's, accuracy >= 0.9 on digits, 10 requests"
        in found.out
    )
    lines = [" ".join(line.split()) for line in found.out.splitlines()]
    assert "1 berlin this site trying 64 0 16 ms -" in lines
    assert "2 paris alive waiting 64 0 - -" in lines


def test_a_model_without_a_rollout_is_said_to_have_none(run: Run, canned: "CannedSite") -> None:
    canned.rollout_rows = []
    for words in (("status", "m"), ("pause", "m"), ("resume", "m")):
        found = run("rollout", *words)
        assert found.code == 1
        assert "'m' has no rollout yet" in found.err
        assert "write [deployment" not in found.err
    canned.known[-1] = replace(TRIED, rollout=None)
    assert "write [deployment.m.rollout]" in run("rollout", "status", "m").err
    assert run("rollout", "status").out == "There are no rollouts.\n"


def test_a_pause_is_the_same_document_with_the_pause_in_it(run: Run, canned: "CannedSite") -> None:
    assert run("rollout", "pause", "m").out == "the rollout of m:2 is paused\n"
    assert submitted(canned) == replace(TRIED, rollout=replace(TERMS, is_paused=True))


def test_resuming_keeps_the_attempt(run: Run, canned: "CannedSite") -> None:
    canned.known[-1] = replace(TRIED, rollout=replace(TERMS, is_paused=True))
    assert run("rollout", "resume", "m").out == "the rollout of m:2 continues\n"
    assert submitted(canned) == TRIED


def test_a_failed_rollout_goes_on_only_if_it_is_to_begin_again(run: Run, canned: "CannedSite") -> None:
    canned.rollout_rows = [row(is_stopped=True, here={"reason": "3 of 30 requests failed"})]
    refused = run("rollout", "resume", "m")
    assert refused.code == 1
    assert "why: 3 of 30 requests failed" in refused.err
    assert run("rollout", "resume", "m", "--again").out == "the rollout of m:2 starts again\n"
    terms = submitted(canned).rollout
    assert terms is not None
    assert (terms.previous, terms.attempt != 77) == ("1", True)


def test_applying_the_next_version_takes_the_place_of_the_one_that_is_established(
    run: Run, canned: "CannedSite", file: Callable[[str], Path]
) -> None:
    for established in ("1", "2"):
        canned.bodies.clear()
        canned.rollout_rows = [row(established=established)]
        assert run("apply", file("3")).code == 0
        terms = submitted(canned).rollout
        assert terms is not None
        assert (terms.previous, terms.waves) == (established, (50.0,))
        assert terms.attempt not in (0, 77)


def test_applying_the_same_file_again_changes_nothing(
    run: Run, canned: "CannedSite", file: Callable[[str], Path]
) -> None:
    assert run("diff", file("2")).code == 0
    assert run("apply", file("2")).out == "deployment m is unchanged\n"
    assert canned.bodies == []


def test_waves_for_the_version_that_serves_already_begin_nothing(
    run: Run, canned: "CannedSite", file: Callable[[str], Path]
) -> None:
    canned.known, canned.rollout_rows = [*VERSIONS, OLD], []
    assert run("apply", file("1")).code == 0
    assert submitted(canned).rollout == Rollout("", 0, (50.0,), observe_s=5.0)
    canned.bodies.clear()
    canned.known = VERSIONS  # type: ignore[assignment]
    assert run("apply", file("1")).code == 0
    assert submitted(canned).rollout == Rollout("", 0, (50.0,), observe_s=5.0)


def test_a_rollback_is_at_once_whatever_waves_the_former_document_had(run: Run, canned: "CannedSite") -> None:
    older = Deployment("m", "2", ("berlin",), rollout=TERMS)
    canned.known = [replace(older, version="3"), older]
    assert run("rollback", "deployment", "m").code == 0
    assert submitted(canned) == replace(older, rollout=Rollout("", 0, (50.0,), observe_s=5.0))


def test_a_rollback_skips_a_pause_and_versions_that_never_passed(run, canned):
    served = Deployment("m", TERMS.previous, ("berlin",))
    held = Deployment("m", "8", ("berlin",), rollout=TERMS)
    latest = replace(held, version="9")
    canned.known = [replace(latest, rollout=replace(TERMS, is_paused=True)), latest, held, served]
    assert run("rollback", "deployment", "m").code == 0
    assert submitted(canned) == served


@pytest.mark.parametrize("between", [[], [replace(TRIED, rollout=replace(TERMS, is_paused=True))]])
def test_a_rollback_skips_the_same_content_from_before_a_pause_or_a_takeover(run, canned, between):
    canned.known = [TRIED, *between, TRIED, OLD]
    canned.rollout_rows = [row(established="2")]
    assert run("rollback", "deployment", "m").code == 0
    assert submitted(canned) == OLD


def test_undoing_a_change_of_sites_keeps_the_waves_of_the_version(run, canned):
    held = Deployment("m", "8", ("berlin",), rollout=TERMS)
    canned.known = [replace(held, sites=("berlin", "paris")), held]
    assert run("rollback", "deployment", "m").code == 0
    assert submitted(canned) == held


def test_scripts_get_json_whether_or_not_something_changes(run: Run, canned: "CannedSite") -> None:
    assert json.loads(run("rollout", "resume", "m", "--json").out)["is_paused"] is False
    rollback = ("rollback", "deployment", "m", "--json")
    canned.known = [Deployment("m", "2", ("berlin",))] * 2
    assert json.loads(run(*rollback).out) == {"changed": []}
    assert canned.bodies == []
    canned.known[0] = Deployment("m", "3", ("berlin",))
    assert json.loads(run(*rollback).out) == {"changed": [{"kind": "deployment", "name": "m"}]}


@pytest.mark.parametrize("change", [{}, {"is_paused": True}, {"attempt": 99}])
def test_a_rollback_of_settings_skips_pauses_and_succeeds_without_earlier_values(run: Run, canned, change) -> None:
    first, second = (settings(f"training.code.processes = {count}", "all") for count in (1, 2))
    canned.known = [replace(second, rollout=replace(second.rollout, **change)), second]
    done = run("rollback", "settings", "all", "--json")
    assert (done.code, json.loads(done.out), canned.bodies) == (0, {"changed": []}, [])
    assert "is_active = false" in done.err
    canned.known.append(first)
    assert run("rollback", "settings", "all").err == ""
    assert [body.values for body in canned.bodies] == [first.values]


def test_a_rollback_to_paused_settings_says_that_no_site_begins(run: Run, canned: "CannedSite") -> None:
    first, second = (settings(f"serving.slots = {count}", "all") for count in (1, 2))
    canned.known = [second, replace(first, rollout=replace(first.rollout, is_paused=True))]
    assert "atoll settings resume all" in run("rollback", "settings", "all").err


def test_a_rollback_signs_nothing_but_the_document_that_it_names(
    run: Run, canned: "CannedSite", monkeypatch: pytest.MonkeyPatch
) -> None:
    release = Release("release", "atoll", "9.0", (), (), Rollout())

    async def history(key: Key) -> list[dict[str, Any]]:
        (present,) = canned.documents(key.kind, key.name)
        return [present, {**present, "body": base64.b64encode(BODIES.pack(release)).decode()}]

    monkeypatch.setattr(canned, "history", history)
    assert "a resource other than" in run("rollback", "deployment", "m").err
    assert canned.bodies == []


def test_a_push_keeps_the_waves_of_the_deployment_and_carries_its_golden_question(
    run: Run, canned: "CannedSite", tmp_path: Path
) -> None:
    model, golden = tmp_path / "m.onnx", tmp_path / "golden.json"
    model.write_bytes(b"\x08\x09model")
    golden.write_text('{"inputs": [], "outputs": []}')
    words = ("model", "push", model, "--name", "m", "--version", "4")
    found = run(*words, "--golden", golden)
    assert (found.code, found.err) == (0, "")
    assert "atoll rollout status m shows the progress" in found.out
    version, deployment = canned.bodies
    assert isinstance(version, ModelVersion)
    assert json.loads(version.golden) == {"inputs": [], "outputs": []}
    assert isinstance(deployment, Deployment)
    assert deployment.rollout is not None
    assert (deployment.rollout.previous, deployment.rollout.waves) == ("1", (50.0,))
    golden.write_text('{"inputs": []}')
    assert "is not a smoke test" in run(*words, "--golden", golden).err


def test_an_accuracy_without_a_hold_out_is_refused(run: Run, file: Callable[[str], Path]) -> None:
    path = file("3")
    path.write_text(path.read_text() + "accuracy_min = 0.9\n")
    found = run("apply", path)
    assert found.code == 1
    assert "only one of accuracy_min and holdout" in found.err


@pytest.mark.parametrize(
    ("lines", "refusal"),
    [
        ('better_on = "door"\nmetric = "auc"', "use one of accuracy, balanced_accuracy"),
        ('metric = "f1"', "add better_on"),
        (f'better_on = "{"d" * 59}"\nmetric = "f1"', "at most 58 characters"),
        (f'better_on = "{"d" * 58}"\nmetric = "f1"', ""),
        ('better_on = "door"\nanswer_field = "risk"', "in the dataset instead"),
    ],
)
def test_a_metric_or_answer_field_that_cannot_work_is_refused(run, file, lines, refusal):
    path = file("3")
    path.write_text(path.read_text() + lines)
    found = run("apply", path)
    assert found.code == bool(refusal)
    assert refusal in found.err


def test_of_many_sites_the_stages_are_counted_and_late_ones_named(capsys: pytest.CaptureFixture[str]) -> None:
    site = row()["waves"][0][0] | {"presence": "alive", "stage": "passed"}
    wave = [site | {"name": f"shop-{number}"} for number in range(101)]
    wave[7]["stage"] = "trying"
    here = {"stage": "waiting", "reason": "", "waiting": "it waits for shop-9", "patience_left_s": 300}
    print_progress(WaveProgress.read({"waves": [wave], "late": ["shop-7"], "here": here}), (), lambda _: ())
    printed = capsys.readouterr().out
    assert "it waits for shop-9; slow sites count as late in 5 min" in printed
    assert "100 passed, 1 trying" in printed
    assert "late, no longer waited for: shop-7;" in printed
    assert "shop-8" not in printed


def test_the_status_says_why_sites_are_unable(run, canned):
    for (site,) in canned.rollout_rows[0]["waves"]:
        site.update(stage="unable", reason="its code is not approved here")
    assert "berlin, paris: its code is not approved here" in run("rollout", "status").out


def test_the_status_names_the_silent_sites_of_all_rollouts_at_its_top(run: Run, canned: "CannedSite") -> None:
    group = {"reason": "silent", "why": "it is offline"}
    canned.rollout_rows = [row(unanswered=[group | {"sites": sites}]) for sites in (["a", "b"], ["b", "c"])]
    done = run("rollout", "status", "--json")
    assert json.loads(done.out)["unanswered"] == [group | {"sites": ["a", "b", "c"]}]
    assert (done.code, run("rollout", "status").code) == (1, 1)
    assert "INCOMPLETE: this report lacks all or part of a, b, c" in done.err
    assert "a, b: each is offline" in run("rollout", "status").out


def roll_back(run, canned, *words):
    """Return the document that is in effect afterwards."""
    canned.bodies.clear()
    assert run("rollback", *words).code == 0
    canned.known = [*canned.bodies, *canned.known]
    return canned.known[0]


@pytest.mark.parametrize(("established", "second"), [("1", "0"), ("2", "2")])
def test_a_second_rollback_returns_only_to_a_version_that_has_passed(run, canned, established, second):
    canned.known = [TRIED, OLD, replace(OLD, version="0")]
    canned.rollout_rows = [row(established=established)]
    assert [roll_back(run, canned, "deployment", "m").version for _ in range(2)] == ["1", second]


def test_a_rollback_does_not_publish_settings_that_have_failed(run, canned):
    good, failed = (settings(f"serving.slots = {slots}", "all") for slots in (1, 2))
    canned.known = [failed, good]
    canned.settings_rows = [{"is_stopped": True}]
    assert [roll_back(run, canned, "settings", "all").values for _ in range(2)] == [good.values] * 2


@pytest.mark.parametrize(("version", "is_waived"), [("1", True), ("3", False)])
def test_a_revert_waits_for_no_measurement(run, canned, file, monkeypatch, version, is_waived):
    async def history(_):
        bodies = (TRIED, replace(TRIED, version="3"), OLD)
        return [{"body": base64.b64encode(BODIES.pack(body)).decode()} for body in bodies]

    monkeypatch.setattr(canned, "history", history)
    canned.rollout_rows = [row(established="2")]
    path = file(version)
    path.write_text(path.read_text() + "p99_ms_max = 9\n")
    assert run("apply", path).code == 0
    assert bool(submitted(canned).rollout.waived) == is_waived


def test_rounded_counts_are_marked(run, canned):
    canned.rollout_rows[0]["waves"][1][0]["stage"] = "passed"
    assert "paris alive passed 64+ 0" in " ".join(run("rollout", "status", "m").out.split())
