from agent.wire.messagepack_codec import pack, unpack
from agent.wire.origin import Origin


def test_an_origin_keeps_its_restrictions_when_it_is_stored():
    origin = Origin("dataset", "visits", ("DE", "FR"), has_floor=True)
    assert unpack(Origin, pack(origin)) == origin
