"""``atoll logs`` shows records as they come, and those of an agent that does not run."""

import json
import logging

import pytest

from agent.cli.cluster import site_logs
from agent.drivers.telemetry.recent_log import keep_recent
from agent.foundation.errors import Busy

RECORD = {"at": 1.5e9, "process": "gateway", "level": "warning", "name": "gateway", "text": "a\nb\x1b[2J"}
LINE = "2017-07-14 02:40:00Z gateway warning: a\n    b\N{REPLACEMENT CHARACTER}[2J\n"


@pytest.fixture
def site(monkeypatch):
    """Gives the answers in ``site.answers`` in turn, then ends the command as Ctrl+C does."""

    class Asker:
        answers, asked = None, None

        def __init__(self, _args, site):
            self.asked.append(site)

        def ask(self, question, arguments):
            self.asked.append((question.name, arguments))
            if not self.answers:
                raise KeyboardInterrupt
            answer = self.answers.pop(0)
            if isinstance(answer, Exception):
                raise answer
            return question.answer.read(answer)

    Asker.answers, Asker.asked = [{"records": [RECORD], "after": "m1"}], []
    monkeypatch.setattr(site_logs, "SiteAsker", Asker)
    monkeypatch.setattr(site_logs, "FOLLOW_S", 0)
    monkeypatch.setattr(site_logs, "RETRY_S", 0)
    return Asker


def test_records_are_printed_without_control_characters(site, atoll):
    assert atoll("logs", "paris", "--lines", "7").out == LINE
    assert site.asked == ["paris", ("log", {"lines": 7, "since": 0.0})]


def test_following_goes_on_after_the_last_mark_and_over_a_broken_link(site, atoll):
    site.answers += [*[Busy("paris does not respond")] * 2, {"records": [RECORD], "after": "m2"}]
    done = atoll("logs", "--follow", "--json")
    assert [json.loads(line) for line in done.out.splitlines()] == [RECORD, RECORD]
    assert done.err.count("paris does not respond; trying again") == 1
    assert [request[1].get("after") for request in site.asked[1:]] == [None, "m1", "m1", "m1", "m2"]


def test_the_log_of_a_stopped_agent_is_read_from_its_file(tmp_path, bare):
    config = tmp_path / "atoll.toml"
    config.write_text(f'[site]\nstate_dir = "{tmp_path}"\n')
    assert "no agent responds" in bare("logs", "--config", str(config)).err
    end = keep_recent(tmp_path / "recent.log", "control")
    logging.getLogger("atoll").warning("the last word")
    end()
    done = bare("logs", "--config", str(config))
    assert done.out.endswith("control warning: the last word\n")
    assert "the agent is not running" in done.err
