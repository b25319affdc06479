"""What admins may ask a site, and with which arguments."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from agent.config.read import parse
from agent.daemon.health.remote_admin_handlers import AdminQuestions
from agent.drivers.telemetry.recent_log import READ_MAX
from agent.foundation.errors import UsageError


@pytest.fixture
def site(tmp_path):
    """The questions by name."""
    (tmp_path / "recent.log").write_bytes(b'{"at": 5.0, "text": "a"}\n{"at": 6.0, "text": "b"}\n')
    settings = parse(f'[site]\nstate_dir = "{tmp_path}"')
    operations = SimpleNamespace(status=AsyncMock(return_value={"state": "ready"}), doctor=AsyncMock(return_value=[]))
    answers = AdminQuestions(settings, operations, operations, tuple).questions()
    return SimpleNamespace(answers={answer.question.name: answer for answer in answers})


async def test_the_log_is_cut_to_what_is_wanted(site):
    log = site.answers["log"]
    found = await log({}, "x")
    assert [record["text"] for record in found["records"]] == ["a", "b"]
    assert (await log({"after": found["after"]}, "x"))["records"] == []
    assert [record["text"] for record in (await log({"lines": 1}, "x"))["records"]] == ["b"]
    assert [record["text"] for record in (await log({"since": 5.5}, "x"))["records"]] == ["b"]


@pytest.mark.parametrize(
    "arguments", [{"lines": 0}, {"lines": READ_MAX + 1}, {"lines": "5"}, {"since": "1h"}, {"after": 7}]
)
async def test_wrong_arguments_are_told(site, arguments):
    with pytest.raises(UsageError, match="expected"):
        await site.answers["log"](arguments, "x")


async def test_an_admin_sees_the_state_and_the_settings(site):
    assert await site.answers["status"]({}, "x") == {"state": "ready"}
    assert await site.answers["doctor"]({}, "x") == {"checks": []}
    assert (await site.answers["settings"]({}, "x"))["settings"]["listen"]["http_port"] == 8000
