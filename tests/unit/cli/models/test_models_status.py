"""The states that ``atoll model status`` shows."""

import json
from unittest.mock import Mock

import pytest

from agent.cli.models import status


def test_a_stuck_download_is_not_shown_as_a_refusal(monkeypatch, capsys):
    model = {"name": "m", "version": "1"}
    sites = [{"name": name, "state": "refused", "reason": ""} for name in ("stuck", "unable")]
    answer = {
        "downloads": [model | {"site": "stuck"}],
        "silent": [],
        "not_asked": 0,
        "models": [model | {"sites": sites}],
    }
    monkeypatch.setattr(status, "admin_client", lambda _: Mock(get=Mock(return_value=answer)))
    status.status(Mock(model="m", json=True))
    assert [row["state"] for row in json.loads(capsys.readouterr().out)["sites"]] == ["fetching", "refused"]


def test_a_download_that_has_recovered_is_not_said_to_fail(monkeypatch, capsys):
    model = {"name": "m", "version": "1"}
    rates = {"stuck": 0, "recovered": 7 << 20}
    answer = {
        "downloads": [model | {"site": site, "bytes_per_s": rate} for site, rate in rates.items()],
        "silent": [],
        "not_asked": 0,
        "models": [model | {"sites": [{"name": site, "state": "refused", "reason": ""} for site in rates]}],
    }
    monkeypatch.setattr(status, "admin_client", lambda _: Mock(get=Mock(return_value=answer)))
    status.status(Mock(model="m", json=True))
    rows = json.loads(capsys.readouterr().out)["sites"]
    assert [row["site"] for row in rows if "keeps failing" in row["reason"]] == ["stuck"]


def test_each_site_that_tells_its_context_is_shown_with_it(monkeypatch, capsys):
    older = {"name": "older", "state": "ready", "reason": ""}
    sites = [older, older | {"name": "tight", "context_tokens": 12_288}]
    model = {"name": "m", "version": "1", "deployed": True, "sites": sites}
    answer = {"downloads": [], "silent": [], "not_asked": 0, "models": [model]}
    monkeypatch.setattr(status, "admin_client", lambda _: Mock(get=Mock(return_value=answer)))
    placement = Mock(models=[], unanswered=[], partial=[])
    monkeypatch.setattr(status, "open_scaling_reports", lambda _: Mock(read=Mock(return_value=placement)))
    assert status.status(Mock(model="m", json=False)) == 0
    rows = [line.split()[1:5] for line in capsys.readouterr().out.splitlines() if "ready" in line]
    assert rows == [["older", "ready", "-", "-"], ["tight", "ready", "12,288", "tokens"]]


@pytest.mark.parametrize("is_json", [False, True])
def test_a_site_that_was_not_searched_for_files_makes_the_report_incomplete(monkeypatch, capsys, is_json):
    files = {
        "files": [{"model": "m:1", "sites": ["hub"], "is_complete": False, "lacks_copy": True}],
        "unanswered": [{"reason": "silent", "why": "it does not respond", "sites": ["shop"]}],
    }
    others = {"downloads": [], "silent": [], "not_asked": 0, "models": []}
    client = Mock(get=lambda path, **_: files if path == "/1/model-files" else others)
    monkeypatch.setattr(status, "admin_client", lambda _: client)
    assert status.status(Mock(model="", json=is_json)) == 1
    assert "INCOMPLETE: this report lacks all or part of shop" in capsys.readouterr().err
