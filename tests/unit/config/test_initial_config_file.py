import re
import tomllib
from collections.abc import Mapping
from dataclasses import MISSING, fields, is_dataclass
from pathlib import Path
from typing import Any

import pytest

from agent.config.initial_config_file import render, with_values
from agent.config.read import parse
from agent.config.sections.datasets import NO_PATH
from agent.config.settings import SiteSettings
from agent.foundation.errors import ConfigError, UsageError


def test_the_example_has_every_key_with_its_default() -> None:
    assert parse(render()) == SiteSettings()
    uncommented = "\n".join(
        line[1:] if line.startswith("#") and not line.startswith("# ") else line for line in render().splitlines()
    )
    _check(parse(uncommented), tomllib.loads(uncommented))


def test_the_example_explains_every_key() -> None:
    assert not re.findall(r"^(?!# ).*\n(#\w+) = ", render(), re.MULTILINE)


def _check(settings: Any, shown: dict[str, Any]) -> None:
    assert list(shown) == [key.name for key in fields(settings)], "see example.toml"
    for key in fields(settings):
        value = getattr(settings, key.name)
        if is_dataclass(value):
            _check(value, shown[key.name])
        elif isinstance(value, Mapping) and key.default_factory is not dict:  # a dict is one value, not named tables
            ((name, part),) = value.items()
            _check(part, shown[key.name][name])
        else:
            assert key.default in (value, None, NO_PATH, MISSING), key.name


def test_given_values_are_written_so_that_they_read_back() -> None:
    odd = Path('/srv/a "b"\\c\x7fé')
    text = render(
        {
            "site.name": "a",
            "site.state_dir": odd,
            "listen.http_port": 8100,
            "discovery.mdns": False,
            "discovery.seeds": ["127.0.0.1:7411"],
        }
    )
    settings = parse(text)
    assert settings.site.state_dir == odd
    assert settings.listen.http_port == 8100
    assert not settings.discovery.mdns
    assert settings.seeds == (("127.0.0.1", 7411),)


def test_unknown_keys_and_bad_values_are_refused_before_a_file_exists() -> None:
    with pytest.raises(UsageError, match=r"site\.nme"):
        render({"site.nme": "a"})
    with pytest.raises(ConfigError, match="http_port"):
        render({"listen.http_port": 0})


PROXY = {"network.proxy": "http://proxy:3128", "network.no_proxy": ("example.org",)}


@pytest.mark.parametrize(
    "text",
    [
        render(),
        "",
        "[log]\nlevel = 'debug'",
        "[ network ] # mine\r\ninbound = false\r\n[log]\r\n",
        "[network]\nproxy = 'http://proxy:3128'\n",
    ],
    ids=range(5),
)
def test_values_are_added_to_a_file_whose_lines_all_stay(text):
    changed = with_values(text, PROXY)
    network = parse(changed).network
    assert (network.proxy, network.no_proxy) == tuple(PROXY.values())
    lines = iter(changed.splitlines())
    assert all(line in lines for line in text.splitlines())
    assert with_values(changed, PROXY) == changed


@pytest.mark.parametrize("text", ["network = { inbound = false }", "[network]\nno_proxy = ['a']\n"])
def test_a_file_is_left_alone_if_lines_cannot_simply_be_added(text):
    assert with_values(text, PROXY) is None
