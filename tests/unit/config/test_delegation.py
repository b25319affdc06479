"""Who may set which setting."""

from collections.abc import Mapping
from dataclasses import is_dataclass
from pathlib import Path
from typing import get_args, get_origin

import pytest

from agent.config.read import parse
from agent.config.settings import SiteSettings
from agent.foundation.errors import ConfigError
from agent.foundation.setting_declaration import ANY_ADMIN, DELEGATED, declaration_of
from agent.foundation.toml_reading import keys_of


def declared(table=SiteSettings, above=""):
    for name, key in keys_of(table).items():
        if get_origin(key.kind) is Mapping:
            yield from declared(get_args(key.kind)[1], f"{above}{name}.*.")
        elif is_dataclass(key.kind):
            yield from declared(key.kind, f"{above}{name}.")
        else:
            yield above + name, key.kind, declaration_of(key.entry)


def test_only_settings_that_need_delegation_have_harmless_values() -> None:
    assert {rules.set_by for _, _, rules in declared() if rules.harmless} == {DELEGATED}


def test_no_path_address_or_named_table_is_open() -> None:
    for key, kind, rules in declared():
        words = set(key.rpartition(".")[2].split("_"))
        is_outward = words & {"url", "host", "port", "file", "dir", "program", "key", "variable"}
        if Path in (kind, *get_args(kind)) or is_outward or "*" in key:
            assert rules.set_by != ANY_ADMIN, key


def test_every_address_is_searched_for_secrets() -> None:
    addresses = {key: rules for key, _, rules in declared() if key.endswith(("url", "urls", "collector", "webhook"))}
    assert "sinks.*.url" in addresses
    assert [key for key, rules in addresses.items() if not rules.holds_secret] == []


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
