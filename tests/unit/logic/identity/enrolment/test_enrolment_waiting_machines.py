"""The list of waiting machines is bounded, and one key or network cannot fill it."""

from dataclasses import replace

import pytest

from agent.foundation.errors import Busy, NotFound
from agent.foundation.ids import SiteId
from agent.logic.identity.enrolment.requests import MachineDescription
from agent.logic.identity.enrolment.waiting_machines import (
    FORGET_S,
    REQUESTS_PER_S,
    WAITING_MACHINES_MAX,
    WaitingMachines,
)
from tests.unit.logic.identity.enrolment.test_admissions import TERMS
from tests.unit.logic.identity.enrolment.test_enrolment_requests import REQUEST


def site(number: int) -> SiteId:
    return SiteId(number.to_bytes(32))


def filled(*, from_one_address: bool) -> WaitingMachines:
    waiting = WaitingMachines()
    for number in range(WAITING_MACHINES_MAX):
        waiting.heard(site(number), REQUEST, TERMS, "a" if from_one_address else str(number), 0.0)
    return waiting


def test_a_flood_from_one_network_leaves_room_for_others() -> None:
    waiting = filled(from_one_address=True)
    with pytest.raises(Busy, match="wait already"):
        waiting.heard(site(5000), REQUEST, TERMS, "a", 1.0)
    real = waiting.heard(site(5001), REQUEST, TERMS, "b", 1.0)
    with pytest.raises(Busy):
        waiting.heard(site(5002), REQUEST, TERMS, "a", 2.0)
    assert waiting.get(site(5001), 2.0) is real
    assert len(waiting.listed(2.0)) == WAITING_MACHINES_MAX
    assert WAITING_MACHINES_MAX / waiting.again_s(real) <= REQUESTS_PER_S


def test_a_stolen_key_leaves_room_for_other_keys_and_rejected_machines_go_first() -> None:
    waiting = filled(from_one_address=False)
    waiting.get(site(7), 0.0).is_rejected = True
    waiting.heard(site(5000), REQUEST, TERMS, "b", 1.0)
    assert site(7) not in waiting.listed(1.0)
    with pytest.raises(Busy):
        waiting.heard(site(5001), REQUEST, TERMS, "c", 1.0)
    waiting.heard(site(5002), REQUEST, replace(TERMS, key=b"o" * 32), "c", 1.0)


def test_a_machine_that_is_switched_off_is_forgotten() -> None:
    waiting = filled(from_one_address=True)
    waiting.heard(site(5000), REQUEST, TERMS, "a", FORGET_S)
    with pytest.raises(NotFound):
        waiting.get(site(1), FORGET_S)


def test_a_machine_cannot_change_what_the_admin_has_seen() -> None:
    waiting = WaitingMachines()
    waiting.heard(site(1), REQUEST, TERMS, "a", 0.0)
    later = replace(REQUEST, machine=MachineDescription("other"))
    assert waiting.heard(site(1), later, TERMS, "a", 1.0).request == REQUEST
    with pytest.raises(Busy, match="another key"):
        waiting.heard(site(1), REQUEST, replace(TERMS, key=b"o" * 32), "a", 2.0)
