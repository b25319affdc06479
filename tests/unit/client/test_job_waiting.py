from unittest.mock import Mock

import pytest

from agent.client import job

RUNNING = {"state": "running", "round": 0, "rounds": 1, "reason": "", "rounds_done": []}
FINISHED = RUNNING | {
    "state": "finished",
    "round": 1,
    "published": "risk:2",
    "rounds_done": [{"counted": [{"name": "kiel"}, {"name": "lyon"}]}],
}


def served(**states):
    sites = [{"name": name, "state": state} for name, state in states.items()]
    return {"models": [{"version": "2", "is_retired": False, "published_ms": 1, "sites": sites}]}


@pytest.fixture
def wait(monkeypatch):
    """Wait for a job whose site gives exactly these answers."""
    monkeypatch.setattr(job.time, "sleep", lambda _: None)
    for name in ("outcome", "cautions"):
        monkeypatch.setattr(job, name, lambda _: [])

    def run(*answers):
        admin = Mock(get=Mock(side_effect=answers))
        admin.for_job.return_value = admin
        job.Job("risk-1", admin, Mock(is_quiet=False)).wait()
        assert admin.get.call_count == len(answers)

    return run


def test_waiting_ends_when_the_sites_serve_or_refuse_the_model(wait):
    wait(FINISHED, {"models": []}, served(kiel="loading"), served(kiel="ready"), served(kiel="ready", lyon="refused"))
    wait(FINISHED | {"deploy_sites": ["ulm"]}, served(), served(ulm="ready"))
    wait(FINISHED | {"deploy_sites": ["ulm", "rome"], "barred_deploy_sites": ["rome"]}, served(ulm="ready"))


def test_the_bar_never_shrinks(wait, capsys):
    wait(RUNNING | {"trained": 0.5}, RUNNING, FINISHED | {"published": None})
    assert "[." not in capsys.readouterr().out
