"""``agent.cli.site.lifecycle``: the verbs of a site's life."""

import json
from typing import TYPE_CHECKING
from unittest.mock import AsyncMock

import agent
from agent.daemon.health.drain import Drain
from agent.foundation.errors import Unreachable
from agent.logic.site.site_events_and_effects import DrainRequested

if TYPE_CHECKING:
    from conftest import Atoll, CannedSite


def test_draining_leaving_and_stopping_reach_the_agent(canned: "CannedSite", atoll: "Atoll") -> None:
    assert "no new work" in atoll("drain").out
    assert json.loads(atoll("undrain", "--json").out) == {"draining": False}
    assert atoll("leave").code == 0
    assert atoll("stop").code == 0
    assert canned.asked == [DrainRequested(is_draining=True), DrainRequested(is_draining=False), "leave", "stop"]


def test_a_drain_says_whether_a_restart_ends_it(atoll):
    assert "or a restart" in atoll("drain").out
    assert json.loads(atoll("drain", "--keep", "--json").out) == {"draining": True, "is_kept": True}
    assert "also after a restart" in atoll("drain").out
    atoll("undrain")
    assert json.loads(atoll("drain", "--json").out) == {"draining": True}


def test_a_drain_that_cannot_be_kept_fails_and_leaves_the_site_drained(canned, atoll, tmp_path):
    (tmp_path / ".drained.new").mkdir()
    done = atoll("drain", "--keep")
    assert done.code
    assert "drained only until a restart" in done.err
    assert canned.asked == [DrainRequested(is_draining=True)]


def test_a_kept_drain_fails_at_an_agent_that_cannot_keep_it(atoll, monkeypatch):
    monkeypatch.setattr(Drain, "begin", AsyncMock(return_value={"draining": True}))
    done = atoll("drain", "--keep")
    assert done.code
    assert "only until it restarts" in done.err


def test_the_version_needs_no_agent(bare: "Atoll") -> None:
    assert bare("version").out == f"atoll {agent.__version__}\n"
    assert json.loads(bare("version", "--json").out) == {"version": agent.__version__}


def test_the_operator_learns_who_renewed_it_and_until_when(atoll: "Atoll", canned: "CannedSite") -> None:
    found = atoll("renew")
    assert (found.code, found.out) == (0, "renewed by rome: good until 2033-05-18 03:33 UTC\n")
    assert canned.asked == ["renew"]
    assert json.loads(atoll("renew", "--json").out)["renewed_by"] == "rome"


def test_why_it_was_not_renewed_is_told(atoll: "Atoll", canned: "CannedSite") -> None:
    canned.error = Unreachable("the certificate was not renewed", why="10.0.0.1:7411: no answer")
    found = atoll("renew")
    assert found.code == 1
    assert "10.0.0.1:7411: no answer" in found.err
