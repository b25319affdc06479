"""How ``atoll enrol accept`` finds the machine that a person names."""

import pytest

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
