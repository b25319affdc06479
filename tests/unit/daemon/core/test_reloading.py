"""New settings reach a running site whole, or not at all."""

from pathlib import Path

import pytest

from agent.config.read import parse
from agent.daemon.core.reloading import Outcome, Reloading
from agent.foundation.errors import ConfigError


async def test_what_needs_a_restart_is_named_until_it_is_taken_back(tmp_path: Path) -> None:
    file, given = tmp_path / "atoll.toml", []
    reloading = Reloading(parse(""), file, given.append)
    file.write_text("[serving]\nslots = 2\nqueue_max_s = 3")
    assert await reloading.reload() == Outcome(("serving.queue_max_s",), ("serving.slots",))
    assert given == [parse("[serving]\nqueue_max_s = 3")]
    assert await reloading.reload() == Outcome((), ("serving.slots",))
    assert reloading.apply(given[0]) == Outcome((), ())
    assert (len(given), reloading.needs_restart) == (1, ())


async def test_a_wrong_file_changes_nothing(tmp_path: Path) -> None:
    file, given = tmp_path / "atoll.toml", []
    reloading = Reloading(parse(""), file, given.append)
    file.write_text("[serving]\nqueue_max_s = 3\nslots = -1")
    with pytest.raises(ConfigError, match="line 3"):
        await reloading.reload()
    assert (given, reloading.running, reloading.wanted) == ([], parse(""), parse(""))
