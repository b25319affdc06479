"""What members, alerts and the command learn of a model that has become worse."""

import json
from types import SimpleNamespace

import pytest

from agent.cli.learning import status as command
from agent.daemon.core.findings import Reader
from agent.daemon.learning.overview import LearningOverview, shown, shown_quality
from tests.unit.workers.learning.test_quality_watch import Rig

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


@pytest.mark.parametrize("has_floor", [False, True])
def test_findings_name_no_class_and_stay_at_a_site_with_a_floor(status, has_floor):
    settings = SimpleNamespace(datasets={"d": SimpleNamespace(privacy=SimpleNamespace(is_set=has_floor))})
    overview = LearningOverview(SimpleNamespace(settings=settings), SimpleNamespace(status={"datasets": {"d": status}}))
    findings = {finding.code: finding for finding in overview.checks()}
    assert findings.keys() == {"quality", "answer-shares", "label-bias"}
    assert findings["quality"].evidence.endswith("from 1 to 0.5 (model-labelled)")
    assert "fraud" not in str(findings)
    assert {Reader.STATUS in finding.readers for finding in findings.values()} == {not has_floor}
    assert ('kind="recall"} 1' in overview.metrics()) != has_floor


def test_members_get_only_the_models_own_class_names_and_nothing_under_a_floor(status):
    quality = shown_quality(status["quality"], is_here=False)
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
        ask_sites=lambda *_: {"old": {"datasets": [old]}},
    )
    monkeypatch.setattr(command, "admin_client", lambda _: client)
    assert command.status(SimpleNamespace(fleet=True, json=False, model=None)) == 0
    printed = " ".join(capsys.readouterr().out.split())
    assert "9 30 (model-labelled) balanced_accuracy 0.5 fraud 0%, ok 100%" in printed
    for text in ("f1 0.25 against 0.9", "a recall collapses", "only corrections", "recall of fraud went from 1 to 0"):
        assert text in printed
    assert "(4 model-labelled) 9" in printed
    assert "old m:2 1 - - 7" in printed
