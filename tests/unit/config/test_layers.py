"""What a site takes from documents, and where each value comes from."""

from dataclasses import replace
from pathlib import Path

import pytest

from agent.config.layers import layered, overridden, parse_own, problems_of_document
from agent.config.origins import with_origins
from agent.foundation.errors import ConfigError
from agent.logic.catalog.toml_format import read
from tests.settings_documents import settings

SHOP = '[fleet]\ndelegate = ["*"]\npaths = ["/srv/data"]\n'
SALES = 'datasets.sales.path = "/srv/data/sales.csv"\ndatasets.sales.code = "signers"'


def layers(file: str, *texts: str):
    return layered(parse_own(file), [settings(text, f"d{n}") for n, text in enumerate(texts)])


def test_the_file_wins_over_documents_and_they_over_defaults() -> None:
    found = layers("serving.slots = 16", "serving.slots = 2\nserving.threads = 3").settings
    assert (found.serving.slots, found.serving.threads, found.serving.workers) == (16, 3, 0)


def test_what_a_document_sets_in_vain_is_named_with_the_winner() -> None:
    floor = f"{SALES}\ndatasets.sales.privacy.secure_sum = true\nserving.slots = 2\nserving.threads = 3"
    found = layers('datasets.sales.path = "/own.csv"', floor, "serving.slots = 4")
    assert set(overridden(found, "d0").split("; ")) == {
        "its own file overrides datasets.sales",
        "settings.d1 overrides serving.slots",
    }
    assert overridden(found, "d1") == ""


def test_priority_wins_then_a_named_site_then_the_name() -> None:
    low, named, high = "serving.slots = 1", 'sites = ["a"]\nserving.slots = 2', "serving.slots = 3"
    assert layers("", low, high).settings.serving.slots == 3
    assert layers("", named, high).settings.serving.slots == 2
    assert layers("", f"priority = 1\n{low}", named, high).settings.serving.slots == 1


@pytest.mark.parametrize(
    "text",
    [
        SALES,
        'serving.code.allowed = "signers"',
        'upstreams.big.url = "http://127.0.0.1:1/v1"',
        'tracing.collector = "http://127.0.0.1:1"',
        'listen.http_tokens = "never"',
        'log.level = "debug"',
        'network.relay_in = ["US"]',
        'serving.llama_server.options = ["--verbose"]',
        "alerts.after_s = 9999",
    ],
)
def test_what_protects_data_is_taken_only_if_delegated_and_then_as_a_whole(text: str) -> None:
    refused = layers("", f"serving.slots = 2\n{text}")
    assert "does not delegate" in refused.refused["d0"]
    assert refused.settings == parse_own("").settings
    taken = layers(SHOP, f"serving.slots = 2\n{text}")
    assert (taken.refused, taken.settings.serving.slots) == ({}, 2)


def test_no_delegation_lets_an_admin_consent_to_upgrades() -> None:
    for text in ("upgrades.needs_consent = false", 'upgrades.consent = "1.2.0:back"'):
        found = layers(SHOP, text)
        assert ("only in a site's own file" in found.refused["d0"], found.settings.upgrades.only) == (True, "")


def test_an_admin_may_tighten_without_a_delegation() -> None:
    assert layers("", 'serving.code.allowed = "none"').settings.serving.code.allowed == "none"


@pytest.mark.parametrize(
    ("name", "is_taken"), [("datasets.sales", True), ("datasets.sale", False), ("upstreams", False)]
)
def test_a_delegation_covers_only_what_it_names(name: str, is_taken) -> None:
    assert bool(layers(SHOP.replace("*", name), SALES).settings.datasets) == is_taken


def test_a_document_adds_nothing_to_a_data_set_of_the_file() -> None:
    found = layers(f'{SHOP}[datasets.sales]\npath = "/srv/own.csv"', SALES).settings
    assert (found.datasets["sales"].path, found.datasets["sales"].code) == (Path("/srv/own.csv"), "none")


@pytest.mark.parametrize(
    "text",
    [
        'datasets.a.path = "/srv/database"',
        'datasets.a.path = "/srv/data/../../etc"',
        'datasets.a.path = "/srv"',
        'upstreams.a.url = "http://127.0.0.1:1"\nupstreams.a.key_file = "/var/lib/atoll/identity/site.key"',
        'fleet.paths = ["/etc"]',
        'site.state_dir = "/srv/data"',
        'serving.llama_server.program = "/srv/data/x"',
        'upstreams.a = {url = "http://127.0.0.1", key_variable = "OPENAI_API_KEY"}',
        "serving.of_a_later_version = 1",
    ],
)
def test_even_a_site_that_delegates_all_refuses(text: str) -> None:
    found = layers(SHOP, text)
    assert found.refused.keys() == {"d0"}
    assert found.settings == parse_own(SHOP).settings


@pytest.mark.parametrize(
    "values",
    ["", "[]", "{", '{"serving":1}', '{"serving":{"slots":null}}', '{"a":' * 3000, '{"datasets":{"a":[]}}'],
    ids=range(7),
)
def test_values_that_no_command_writes_are_refused(values: str) -> None:
    assert layered(parse_own(SHOP), [replace(settings(""), values=values)]).refused


@pytest.mark.parametrize(
    "text",
    [
        'datasets.other.path = "/srv/data/own"',
        'datasets.other.path = "/srv/data"',
        'datasets.other.path = "/srv/data/key"',
        'upstreams.other = {url = "http://127.0.0.1:2", key_file = "/srv/data/own/rows.csv"}',
    ],
)
def test_what_the_file_names_cannot_be_reached_under_another_name(text: str) -> None:
    own = (
        'datasets.own.path = "/srv/data/own"\nupstreams.own = {url = "http://127.0.0.1:1", key_file = "/srv/data/key"}'
    )
    assert layers(SHOP, text).refused == {}
    assert "its own file uses it" in layers(f"{own}\n{SHOP}", text).refused["d0"]


def test_ordinary_addresses_are_no_secrets() -> None:
    text = (
        'network.proxy = "http://sk-bratislava.example.com:3128"\nupstreams.a.url = "http://hf-inference.lan/v1"\n'
        'alerts.receivers.a = {format = "alertmanager", url = "http://127.0.0.1:9093"}'
    )
    assert layers(SHOP, text).refused == {}


def test_a_document_that_does_not_fit_the_others_is_left_out() -> None:
    to, server = 'alerts.mail_to = ["a@example.com"]', 'alerts.mail_server = "localhost:25"'
    found = layers(SHOP, to, "serving.slots = 2")
    assert "needs alerts.mail_server" in found.refused["d0"]
    assert found.settings.serving.slots == 2
    assert layers(SHOP, to, server).refused == {}


@pytest.mark.parametrize(
    "line",
    [
        'alerts.webhook = "https://chat.example.com/hooks/Sesame"',
        'upstreams.a.url = "http://127.0.0.1/Sesame0123456789abcdefgh/v1"',
        'upstreams.a = {url = "http://a", more_urls = ["http://127.0.0.1/Sesame0123456789abcdefgh/v1"]}',
        'alerts.receivers.a.url = "https://hooks.example.com/h/Sesame"',
        'serving.llama_server.options = ["--api-key", "Sesame"]',
    ],
)
def test_a_secret_is_refused_with_its_line_and_masked_in_a_file(line: str) -> None:
    with pytest.raises(ConfigError, match=r"line 2: settings\.a: .* holds a secret") as raised:
        read(f"[settings.a]\n{line}", "fleet.toml", problems_of_document)
    assert "Sesame" not in str(raised.value)
    assert "Sesame" not in str(list(with_origins(layers(line), is_for_operator=True)))


def test_each_value_has_its_origin_and_other_sites_do_not_learn_where_own_data_are() -> None:
    file = f'{SHOP}[serving]\nslots = 4\n[datasets.own]\npath = "/srv/own.csv"'
    found = layers(file, f"serving.slots = 2\n{SALES}")

    def shown(is_for_operator):
        rows = with_origins(found, is_for_operator=is_for_operator)
        return {row["key"]: (row["value"], row["origin"], *row["overrides"]) for row in rows}

    here, there = shown(True), shown(False)
    assert there["serving.slots"] == (4, "file", "settings.d0")
    assert there["serving.threads"] == (0, "default")
    assert there["datasets.sales.path"] == ("/srv/data/sales.csv", "settings.d0")
    assert there["datasets.sales.holdout"] == (0.1, "default")
    assert (here["datasets.own.path"][0], there["datasets.own.path"][0]) == ("/srv/own.csv", "[hidden]")


def test_an_admin_names_reviewers_only_where_that_is_delegated():
    text = f'review.reviewers = ["eve={"ab" * 32}"]'
    assert "does not delegate" in layers("", text).refused["d0"]
    assert layers('[fleet]\ndelegate = ["review"]', text).settings.review.reviewers
