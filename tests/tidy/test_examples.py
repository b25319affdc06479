"""Every example of README.md and docs/ is valid for the program as it is."""

import argparse
import json
import re
import tomllib
from collections.abc import Callable
from dataclasses import fields
from typing import Any

import pytest

from agent.cli.parser import build, find_command
from agent.config.read import parse
from agent.config.settings import SiteSettings
from agent.daemon.core import site_questions
from agent.drivers.training.job_files import parse_job_file
from agent.features.language.gateway.openai.document import openai_document
from agent.features.privacy.logic.job_keys import PrivacyTable
from agent.features.trees.logic.job_keys import TreesTable
from agent.foundation.fleet_answers import FleetAnswers
from agent.gateway.rest.openapi import document
from agent.logic.catalog.toml_format import read as read_catalog
from agent.logic.federation.job_spec import JobSpec
from agent.logic.hardware.machine_type_profiles import parse_profile
from agent.logic.routing.policy_test_cases import read as read_cases
from agent.wire.documents.file_tables import golden_question
from tests.gateway_routes import ROUTES
from tests.tidy.examples import BETWEEN_SITES, ROOT, SHOWN, Example, commands, examples

EXAMPLES = examples()
JOB = {"name": "digits", "recipe": "mnist-2nn", "dataset": "digits"}
"""The keys that every job file needs; examples leave them out."""
SETTINGS = {section.name for section in fields(SiteSettings)}
PATHS = {**document(ROUTES, is_token_required=False)["paths"], **openai_document(ROUTES)["paths"]}
PARSER = build(is_asking=True)


def of(language: str) -> pytest.MarkDecorator:
    found = [example for example in EXAMPLES if example.language == language]
    assert found, language
    return pytest.mark.parametrize("example", found, ids=str)


def test_every_example_is_of_a_language_that_is_tried() -> None:
    strange = [
        str(example) for example in EXAMPLES if example.language not in {"sh", "python", "toml", "json", "http", *SHOWN}
    ]
    assert strange == [], f"write ```sh, ```python, ```toml, ```json, or one of {SHOWN} for what nobody can run"


@of("python")
def test_programs_compile(example: Example) -> None:
    compile(example.text, str(example), "exec")


@of("sh")
def test_commands_are_understood(example: Example, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: argparse.ArgumentParser, message: str) -> None:
        if example.is_whole or "the following arguments are required" not in message:
            raise AssertionError(message)
        raise SystemExit

    monkeypatch.setattr(argparse.ArgumentParser, "error", fail)
    for words in commands(example.text):
        if words[0] == "demo":
            continue
        if words[0] == "help":  # it is answered before the parser sees it
            assert words[1:] in ([], ["--all"], ["VERB"]) or find_command(words[1:])[1] == []
            continue
        try:
            PARSER.parse_args(words)
        except SystemExit:
            assert not example.is_whole
        except AssertionError as error:
            raise AssertionError(f"atoll {' '.join(words)}: {error}") from None


def read_job(text: str, _: str) -> object:
    given = tomllib.loads(text)
    return parse_job_file(given if "code" in given else {**JOB, **given})


def reader_of(tables: dict[str, Any]) -> Callable[[str, str], object]:
    """The function with which the program reads such a file."""
    if "case" in tables:
        return read_cases
    if "schema" in tables:
        return parse_profile
    if not all(isinstance(table, dict) for table in tables.values()):
        return read_job
    return parse if set(tables) <= SETTINGS else read_catalog


@of("toml")
def test_files_are_understood(example: Example) -> None:
    assert reader_of(tomllib.loads(example.text))(example.text, str(example))


@of("json")
def test_json_is_what_the_page_says(example: Example) -> None:
    if '"too_old"' in example.text:
        answers = FleetAnswers()
        for site in ("shop-3", "shop-7"):
            answers.add(site, site_questions._too_old(site))
        assert json.loads(example.text) == answers.list_unanswered()
        return
    assert "inputs" in json.loads(example.text), "a new kind of JSON example: try it here as the program does"
    assert golden_question(example.text) is None


@of("http")
def test_requests_have_a_route(example: Example) -> None:
    method, path = example.text.split()[:2]
    if example.page == BETWEEN_SITES:
        return
    patterns = [re.sub(r"\{\w+\}", "[^/]+", template) for template, known in PATHS.items() if method.lower() in known]
    assert any(re.fullmatch(pattern, path.partition("?")[0]) for pattern in patterns), example.text


def test_the_page_of_the_job_file_has_every_key() -> None:
    page = (ROOT / "docs/reference/job-file.md").read_text()
    keys = {key.name for table in (JobSpec, PrivacyTable, TreesTable) for key in fields(table)} - {"privacy", "trees"}
    keys -= {"passes", "takes_run"}  # derived from other keys, and from the code
    first_cells = "".join(re.findall(r"(?m)^\|[^|]*", page.partition("## Keys that exclude")[0]))
    assert set(re.findall(r"`(\w+)`", first_cells)) == keys


def test_the_first_model_of_the_page_is_the_example() -> None:
    """Its commands use the files."""
    page = (ROOT / "docs/train/index.md").read_text()
    for name in ("cancer.py", "job.toml"):
        assert (ROOT / "examples/breast_cancer" / name).read_text() in page
