"""A level claims its capability and all lower ones; bits claim nothing that came after them."""

from dataclasses import replace

from agent.wire.capability_levels import OWN_LEVEL, Capability, supports
from agent.wire.membership_records import STATEMENTS, Endpoint, Feature, SiteRecord

RECORD = SiteRecord(bytes(32), 1, 1, 1, "alive", Endpoint("10.0.0.1", 7411, 7412), 0.0, 1.0, (), bytes(8))


def supported(**fields):
    record = STATEMENTS.unpack(STATEMENTS.pack(replace(RECORD, **fields)))
    return [capability for capability in Capability if supports(record, capability)]


def test_a_level_includes_the_lower_ones_and_no_higher_one():
    for level in range(OWN_LEVEL + 1):
        assert supported(level=level) == [*range(level + 1)]


def test_the_level_of_a_later_release_includes_all_known_capabilities():
    assert supported(level=100_000) == [*Capability]


def test_no_bit_claims_a_capability_of_a_release_with_levels():
    assert max(supported(features=2**16 - 1)) == Capability.LEVELS - 1


def test_every_feature_has_its_own_bit_that_older_releases_accept():
    assert len(Feature.__members__) == len(Feature)
    assert max(Feature) < 2**16
