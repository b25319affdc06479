"""Packed lists of models that are too long for a record."""

import pytest

from agent.foundation.errors import Malformed
from agent.wire.membership_records import Served
from agent.wire.model_inventory import find_model, keys_of, pace_of, pack_inventory, require_inventory, unpack_inventory


def key(number: int) -> bytes:
    return number.to_bytes(8, "big")


def test_a_pace_is_right_to_a_twelfth() -> None:
    for service_us in (1, 17, 900, 12_345, 2_000_000, 1_800_000_000):
        packed = pack_inventory({key(1): pace_of(Served(key(1), service_us))})
        (found,) = unpack_inventory(packed)
        assert found.service_us == pytest.approx(service_us, rel=0.05, abs=0.5)


def test_a_list_tells_what_is_served_refused_and_unknown() -> None:
    paces = {key(n): pace_of(Served(key(n), 500, is_refused=n % 2 == 1)) for n in range(400)}
    packed = pack_inventory(paces)
    require_inventory(packed)
    assert find_model(packed, key(7)) == Served(key(7), 0, is_refused=True)
    assert find_model(packed, key(400)) is None
    assert keys_of(packed, is_refused=False) == {key(n) for n in range(0, 400, 2)}


def test_an_entry_is_not_mistaken_for_bytes_that_lie_across_two() -> None:
    packed = pack_inventory({b"abcdefgh": 7, b"bcdefghi": 9})
    across = packed[1:9]
    assert across in packed
    assert find_model(packed, across) is None


@pytest.mark.parametrize("packed", [b"12345678", b"b" * 9 + b"a" * 9, b"a" * 18])
def test_a_list_that_is_cut_unsorted_or_double_is_refused(packed: bytes) -> None:
    with pytest.raises(Malformed):
        require_inventory(packed)
