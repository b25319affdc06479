"""What members, alerts and the command learn of a model that has become worse."""

import json
from types import SimpleNamespace

import pytest

from agent.config.read import parse
from agent.daemon.api.data_provenance import figures_of, itemized
from agent.daemon.core.output_filtering import told_findings, told_metrics
from agent.features.learning.cli import status as command
from agent.features.learning.daemon.overview import LearningOverview, shown, shown_quality
from agent.features.learning.logic.answers import WorkerQuality
from agent.foundation.fleet_answers import FleetAnswers
from agent.logic.training.origin_policy import ALERT_RECEIVER, OPERATOR, Recipient
from agent.wire.answers.learning import LearningReport
from tests.unit.features.learning.workers.test_quality_watch import Rig

OLD = {"model": "m", "version": "2", "served": "1", "begun_s": 0, "verdict": "better", "wins": 7, "obstacle": ""}
NEW = OLD | {"metric": "f1", "served_value": 0.9, "candidate_value": 0.25, "reason": "a recall collapses"}
NEW |= {"labels": 9, "model_labelled": 4}


@pytest.fixture(scope="module")
def status(tmp_path_factory):
    rig = Rig(tmp_path_factory.mktemp("samples"))
    rig.store.set_fact("model", {"classes": ["ok"]})
    quality = rig.collapse("model")
    rig.store.close()
    drift, comparisons = {"level": 0, "since_s": 0, "hours_lacking": 0}, [OLD | {"is_previous": True}, NEW]
    return {"model": "m", "quality": quality, "bias": "only corrections", "drift": drift, "comparisons": comparisons}


@pytest.mark.parametrize(
    ("keys", "stored", "places"),
    [
        ("", [], {"DE", "US"}),
        ("privacy.secure_sum = true", [], set()),
        ('residency = ["DE"]', [], {"DE"}),
        ("", [{"kind": "source", "name": "bed", "residency": ["DE"], "has_floor": False}], {"DE"}),
    ],
)
def test_findings_name_no_class_and_go_only_where_the_samples_origins_allow(status, keys, stored, places):
    core = SimpleNamespace(settings=parse(f'[datasets.d]\ncollect = "m"\n{keys}'))
    problems = ["data set d cannot keep a request: no class fraud"]
    worker = SimpleNamespace(status={"datasets": {"d": status | {"origins": stored}}, "problems": problems})
    overview = LearningOverview(core, worker)

    def told(recipient):
        return {
            finding.code: finding for finding in told_findings(figures_of(overview.origins, overview.checks), recipient)
        }

    findings = told(ALERT_RECEIVER)
    assert findings.keys() == {"quality", "answer-shares", "label-bias", "samples"}
    assert findings["quality"].evidence.endswith("from 1 to 0.5 (model-labelled)")
    assert "fraud" not in str(findings)
    assert [told(OPERATOR)["samples"].evidence] == problems
    assert {place for place in ("DE", "US") if told(Recipient("elsewhere", place))} == places
    assert ('kind="recall"} 1' in told_metrics(itemized(overview.metrics, overview.origins))) == bool(places)


def test_members_get_only_the_models_own_class_names_and_nothing_under_a_floor(status):
    quality = shown_quality(WorkerQuality.read(status["quality"]), is_here=False)
    assert quality["versions"][0]["recalls"] == {"class #1": 0, "ok": 1}
    assert "fraud" not in json.dumps(quality)
    row = shown(status, has_figures=False)
    assert row["quality"] is row["bias"] is row["comparisons"][0]["reason"] is None
    assert "0.25" not in json.dumps(row)


def test_the_command_prints_a_new_and_an_older_site(status, monkeypatch, capsys):
    new = shown(status, has_figures=True) | {"dataset": "d", "serving": ["m:9"]}
    old = {key: new[key] for key in new.keys() - {"quality", "bias", "waiting"}} | {"comparisons": [OLD]}
    client = SimpleNamespace(
        get=lambda _: {"site": "new", "datasets": [new], "members": [{"name": "old", "status": "alive"}]},
        ask_fleet=lambda *_: FleetAnswers({"old": LearningReport.read({"datasets": [old]})}),
    )
    monkeypatch.setattr(command, "admin_client", lambda _: client)
    assert command.status(SimpleNamespace(fleet=True, json=False, model=None)) == 0
    printed = " ".join(capsys.readouterr().out.split())
    assert "9 30 (model-labelled) balanced_accuracy 0.5 fraud 0%, ok 100%" in printed
    for text in ("f1 0.25 against 0.9", "a recall collapses", "only corrections", "recall of fraud went from 1 to 0"):
        assert text in printed
    assert "(4 model-labelled) 9" in printed
    assert "old m:2 1 - - 7" in printed
