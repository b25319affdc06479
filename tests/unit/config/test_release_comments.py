"""Lines that only later releases read."""

import pytest
from packaging.version import Version

from agent import __version__
from agent.config.read import load
from agent.config.release_comments import SETTINGS_RELEASE
from agent.foundation.errors import ConfigError


def test_a_line_counts_from_its_release_on_and_keeps_its_number(tmp_path):
    file = tmp_path / "atoll.toml"
    file.write_text("[listen]\n# since 0.7: plain_http = true\n#since 0.10: unknown = 1\n# since then: nothing\n")
    assert load(file).listen.plain_http
    file.write_text("[listen]\n\n#since 0.7: plain_http = 3\n")
    with pytest.raises(ConfigError, match="line 3"):
        load(file)


def test_the_settings_are_those_of_this_version_or_the_next():
    assert Version(__version__).release[:2] <= SETTINGS_RELEASE
