"""How a site with hundreds of models announces them, and what others conclude."""

import pytest
from mesh_of_statements import Notary, record, site

from agent.logic.membership.events import LocalChanged
from agent.logic.membership.own_record import OwnRecord
from agent.logic.membership.settings import Settings
from agent.wire.limits import RUMOR_BYTES_MAX, SERVING_PER_RECORD_MAX
from agent.wire.membership_records import Served, SiteRecord
from agent.wire.model_inventory import apply_changes, find_model, keys_of, matches_record


def key(number: int) -> bytes:
    return number.to_bytes(8, "big")


def served(*numbers: int, service_us: int = 900) -> tuple[Served, ...]:
    return tuple(Served(key(number), service_us) for number in numbers)


class Owner:
    """A site that tells its models, and one that listens."""

    def __init__(self) -> None:
        self.own = OwnRecord(record("me"), Notary(site("me")), Settings.lan(), 100.0)
        self.now = 100.0
        self.known: SiteRecord = self.own.record
        self.packed = b""

    def tell(self, serving: tuple[Served, ...]) -> None:
        self.now += 10.0
        self.own.change(LocalChanged(serving=serving), self.now)
        assert self.own.due_at <= self.now + 2.0
        self.own.publish(self.now)

    def hear(self) -> bool:
        """Whether the listener knows all from the record alone."""
        self.packed = apply_changes(self.packed, self.known, self.own.record)
        self.known = self.own.record
        return matches_record(self.packed, self.known)


def test_few_models_are_all_in_the_record() -> None:
    owner = Owner()
    owner.tell(served(*range(SERVING_PER_RECORD_MAX)))
    assert owner.own.record.inventory is None
    assert owner.hear()
    assert owner.packed == b""


def test_changes_among_hundreds_of_models_are_known_from_the_record_alone() -> None:
    owner = Owner()
    owner.tell(served(*range(300)))
    assert not owner.hear()
    owner.packed = owner.own.inventory.packed  # as fetched
    owner.tell(served(*range(5, 304)))
    assert owner.hear()
    assert keys_of(owner.packed, is_refused=False) == {key(n) for n in range(5, 304)}
    assert len(owner.own.record.serving) == SERVING_PER_RECORD_MAX
    assert len(owner.own.signed.body) <= RUMOR_BYTES_MAX


def test_a_record_that_was_missed_does_no_harm() -> None:
    owner = Owner()
    owner.tell(served(*range(300)))
    owner.packed, owner.known = owner.own.inventory.packed, owner.own.record
    owner.tell(served(*range(301)))
    owner.tell(served(*range(302)))
    assert owner.hear()


def test_a_list_that_grows_beyond_the_record_needs_no_call() -> None:
    owner = Owner()
    owner.tell(served(*range(SERVING_PER_RECORD_MAX)))
    owner.hear()
    owner.tell(served(*range(SERVING_PER_RECORD_MAX + 1)))
    assert owner.hear()


def test_a_model_that_became_slower_is_told() -> None:
    owner = Owner()
    owner.tell(served(*range(100)))
    owner.packed, owner.known = owner.own.inventory.packed, owner.own.record
    owner.tell((*served(*range(99)), Served(key(99), 5000)))
    assert owner.hear()
    found = find_model(owner.packed, key(99))
    assert found is not None
    assert found.service_us == pytest.approx(5000, rel=0.05)
