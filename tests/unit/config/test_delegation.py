"""Every setting is classified, and closed unless it is."""

from collections.abc import Mapping
from dataclasses import is_dataclass
from pathlib import Path
from typing import get_args, get_origin

import pytest

from agent.config import delegation
from agent.config.delegation import FILE_ONLY, HARMLESS, OPEN, PROTECTING, SECRET, Setting
from agent.config.read import parse
from agent.config.settings import SiteSettings
from agent.foundation.errors import ConfigError
from agent.foundation.toml_reading import keys_of


def declared(table=SiteSettings, above=""):
    for name, key in keys_of(table).items():
        if get_origin(key.kind) is Mapping:
            yield from declared(get_args(key.kind)[1], f"{above}{name}.*.")
        elif is_dataclass(key.kind):
            yield from declared(key.kind, f"{above}{name}.")
        else:
            yield above + name, key.kind


def test_every_setting_is_in_exactly_one_table() -> None:
    classified = sorted([*OPEN, *PROTECTING, *FILE_ONLY, *SECRET])
    assert classified == sorted(dict(declared())), "see agent/config/delegation.py"
    assert HARMLESS.keys() <= PROTECTING


def test_no_path_address_or_named_table_is_open() -> None:
    for key, kind in declared():
        words = set(key.rpartition(".")[2].split("_"))
        is_outward = words & {"url", "host", "port", "file", "dir", "program", "key", "variable"}
        if Path in (kind, *get_args(kind)) or is_outward or "*" in key:
            assert key not in OPEN


def test_a_setting_that_is_in_no_table_can_be_set_only_by_the_file() -> None:
    path = ("serving", "novelty")
    assert "own file" in delegation.why_never(Setting(path, "serving.novelty", path, False, 1))


@pytest.mark.parametrize("name", ["*", "datasets", "datasets.sales", "serving.code.allowed"])
def test_sections_keys_and_named_tables_can_be_delegated(name: str) -> None:
    assert parse(f'[fleet]\ndelegate = ["{name}"]').fleet.delegate == (name,)


@pytest.mark.parametrize(
    ("line", "told"),
    [
        ('delegate = ["dataset"]', "did you mean 'datasets'"),
        ('delegate = ["fleet"]', "cannot be"),
        ('delegate = ["datasets.sales.code"]', "cannot be"),
        ('delegate = ["serving.llama_server.program"]', "cannot be"),
        ('delegate = ["datasets.*"]', "cannot be"),
        ('paths = ["/"]', "keys"),
        ('paths = ["/var/lib/atoll/identity/operator"]', "keys"),
        ('paths = ["data"]', "absolute"),
    ],
)
def test_a_delegation_that_would_do_nothing_or_expose_keys_is_an_error(line, told) -> None:
    with pytest.raises(ConfigError, match=told):
        parse(f"[fleet]\n{line}")
