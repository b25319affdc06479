"""``agent.cli.site.location_prompts``: what a person at a terminal is asked."""

import argparse
import io
import socket
import sys

import pytest

from agent.cli.site.location_prompts import ask_address, ask_place


def asked(monkeypatch, typed, **given):
    monkeypatch.setattr(sys, "stdin", io.StringIO(typed))
    monkeypatch.setattr(socket, "gethostname", lambda: "Shop 7.example.org")
    place = dict.fromkeys(("name", "region", "tier", "jurisdiction")) | given
    args = argparse.Namespace(**place)
    ask_place(args)
    return args.name, args.region, args.tier, args.jurisdiction


def test_all_but_the_country_has_a_default(monkeypatch):
    assert asked(monkeypatch, "\n\n\nGermany\n") == ("shop-7", "main", "edge", "DE")


def test_what_cannot_be_used_is_asked_again(monkeypatch, capsys):
    assert asked(monkeypatch, "Tower!\ntower-1\nnorth\nhigh\ncore\n\nFR\n") == ("tower-1", "north", "core", "FR")
    err = capsys.readouterr().err
    assert "'Tower!' is not a name" in err
    assert "'high' is not a tier" in err


def test_what_was_given_is_not_asked(monkeypatch):
    given = {"name": "a", "region": "b", "tier": "core", "jurisdiction": "FR"}
    assert asked(monkeypatch, "", **given) == ("a", "b", "core", "FR")


def test_the_end_of_input_ends_the_command(monkeypatch):
    with pytest.raises(KeyboardInterrupt):
        asked(monkeypatch, "")


@pytest.mark.parametrize(
    ("typed", "answer"), [("\n", []), ("https://hub\nhub.example.org:443\n", ["hub.example.org:443"])]
)
def test_the_public_name_may_be_left_out_and_is_asked_again_if_wrong(monkeypatch, typed, answer):
    monkeypatch.setattr(sys, "stdin", io.StringIO(typed))
    assert ask_address("10.0.0.4") == answer
