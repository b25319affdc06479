"""Where a request would go, as the command shows it."""

import json
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from conftest import Atoll, CannedSite


def test_a_route_names_every_candidate_and_what_removed_it(atoll: "Atoll") -> None:
    found = atoll("route", "explain", "magika", "--residency", "DE,FR").out
    assert found.splitlines()[:3] == [
        "magika:1",
        "the request may be served: DE, FR; the model may run: anywhere",
        "goes to: berlin",
    ]
    boston = next(line for line in found.splitlines() if "boston" in line)
    assert "US is not in the request's label" in boston
    assert "1.50" in next(line for line in found.splitlines() if "berlin (here)" in line)


def test_scripts_get_the_explanation_as_json(canned: "CannedSite", atoll: "Atoll") -> None:
    assert json.loads(atoll("route", "explain", "m:1", "--json").out) == canned.explain("m:1", [], "local")


def test_for_a_text_the_lengths_and_who_knows_its_beginning_are_shown(
    canned: "CannedSite", atoll: "Atoll", monkeypatch: pytest.MonkeyPatch
) -> None:
    told = canned.explain("smol", [], "local")
    told |= {"prompt_tokens": 1000, "answer_tokens": 20}
    told["candidates"] = [candidate | {"known_tokens": 0} for candidate in told["candidates"]]
    told["candidates"][0] |= {"known_tokens": 900}
    monkeypatch.setattr(canned, "explain", lambda *_: told)
    expected = "for a response of 20 tokens to a prompt of 1000; berlin has read 900 of them before"
    assert atoll("route", "explain", "smol").out.splitlines()[3] == expected


def test_a_request_that_waits_for_a_load_is_not_said_to_go_nowhere(
    canned: "CannedSite", atoll: "Atoll", monkeypatch: pytest.MonkeyPatch
) -> None:
    told = canned.explain("magika", [], "local") | {"chosen": "", "candidates": [], "loads_in": ["DE", "FR"]}
    monkeypatch.setattr(canned, "explain", lambda *_: told)
    assert "goes to: a site in DE, FR that loads the model" in atoll("route", "explain", "magika").out
    del told["loads_in"]  # an agent of an earlier release
    assert "goes to: no site" in atoll("route", "explain", "magika").out
