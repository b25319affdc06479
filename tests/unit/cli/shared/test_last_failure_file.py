"""``agent.cli.shared.last_failure_file``: what the doctor tells of an agent that has ended."""

from pathlib import Path

from agent.cli.shared.last_failure_file import forget_failure, keep_failure, read_failure
from agent.config.sections.site import SiteSection
from agent.config.settings import SiteSettings
from agent.foundation.errors import ConfigError


def test_a_failure_is_kept_until_a_run_ends_well(tmp_path: Path) -> None:
    settings = SiteSettings(site=SiteSection(state_dir=tmp_path))
    assert read_failure(settings) == ""
    keep_failure(settings, ConfigError("the port is taken", why="by another"))
    assert read_failure(settings).endswith("UTC: the port is taken: by another")
    forget_failure(settings)
    assert read_failure(settings) == ""


def test_a_damaged_note_says_nothing(tmp_path: Path) -> None:
    settings = SiteSettings(site=SiteSection(state_dir=tmp_path))
    for text in ("", "[1]", '{"at": 1e99, "text": 1}', '{"at": "x"}'):
        (tmp_path / "last_failure.json").write_text(text)
        assert read_failure(settings) == ""


def test_a_folder_that_takes_nothing_is_no_further_failure(tmp_path: Path) -> None:
    settings = SiteSettings(site=SiteSection(state_dir=tmp_path / "none"))
    keep_failure(settings, ConfigError("x"))
    assert read_failure(settings) == ""
