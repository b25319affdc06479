"""How ``atoll enrol accept`` finds the machine that a person names, and what ``enrol key list`` lacks."""

from unittest.mock import Mock

import pytest

from agent.cli.trust import enrolment_keys
from agent.cli.trust.waiting_machines import _matching
from agent.wire.answers.enrolment import WaitingMachine

ROWS = [
    WaitingMachine(machine="1" * 64, serial="SN-1", mac="dc:a6:32:0b:1e:f0"),
    WaitingMachine(machine="2" * 64, serial="SN1", mac=""),
]


@pytest.mark.parametrize(
    "text",
    [
        "dc:a6:32:0b:1e:f0",
        "DC-A6-32-0B-1E-F0",
        "dca6.320b.1ef0",
        "DCA6320B1EF0",
        "dca632-0b1ef0",
        "dc a6 32 0b 1e f0",
        "dc:a6:32:b:1e:f0",
        "sn-1",
    ],
)
def test_a_mac_address_may_have_any_usual_spelling_but_a_serial_number_only_its_own(text: str) -> None:
    assert _matching(ROWS, text) == ROWS[:1]


@pytest.mark.parametrize("text", ["", "-", "dc-a6-32-0b-1e", "dc-a6-32-0b-1e-f1"])
def test_other_text_names_no_machine(text: str) -> None:
    assert _matching(ROWS, text) == []


@pytest.mark.parametrize("options", [(), ("--json",)])
@pytest.mark.parametrize(("problem", "code"), [("", 0), ("paris does not respond", 1)])
def test_the_list_of_keys_is_incomplete_without_an_issuer(atoll, monkeypatch, options, problem, code):
    answer = {"cluster": "", "issuers": [{"name": "paris", "problem": problem}], "keys": []}
    answer["unanswered"] = [{"reason": "silent", "why": problem, "sites": ["paris"]}] if problem else []
    monkeypatch.setattr(enrolment_keys, "admin_client", lambda _: Mock(get=Mock(return_value=answer)))
    done = atoll("enrol", "key", "list", *options)
    assert (done.code, "INCOMPLETE: this report lacks all or part of paris" in done.err) == (code, bool(code))
