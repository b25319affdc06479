"""An application's entry in a catalog file."""

import pytest

from agent.foundation.errors import ConfigError
from agent.logic.catalog.toml_format import read, write
from agent.wire.documents.kinds import BODIES

ENTRY = """[application.voice]
models = ["chat", "whisper-*"]
residency = ["DE"]
share = 10
requests_per_minute = 1
tokens_per_minute = 2
requests_at_once = 3
requests_per_day = 4
tokens_per_day = 5
requests_per_month = 6
tokens_per_month = 9007199254740992
first_token_ms = 500.0
answer_ms = 2000.0
target_share = 0.99
"""


@pytest.mark.parametrize(
    "text", [ENTRY, '[application.voice]\ntime_zone = "Asia/Kathmandu"\n', "[application.voice]\n"]
)
def test_an_entry_is_exported_as_it_was_written(text):
    (entry,) = read(text, "file").values()
    assert write(BODIES.unpack(BODIES.pack(entry))) == text


@pytest.mark.parametrize("line", ["models = []", "tokens_per_day = 0", "share = 0", "target_share = 95", "model = 1"])
def test_an_ambiguous_or_wrong_value_is_refused(line):
    with pytest.raises(ConfigError, match=line.split()[0]):
        read(f"[application.voice]\n{line}", "file")


@pytest.mark.parametrize("name", ["local", "others", "page"])
def test_a_reserved_name_is_refused(name):
    with pytest.raises(ConfigError, match="not local, others or page"):
        read(f"[application.{name}]", "file")


@pytest.mark.parametrize("zone", ["", "Berlin", "Europe", "localtime", "+02:00"])
def test_a_time_zone_must_mean_the_same_at_every_site(zone):
    with pytest.raises(ConfigError, match="names no time zone"):
        read(f'[application.voice]\ntime_zone = "{zone}"', "file")
