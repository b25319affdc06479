"""Small requests never share a connection with bulk data, nor do a few tenants with each other."""

from agent.serving.connection_lanes import BULK_LANES, KNOWN_MAX, LARGE_FOR_S, ConnectionLanes


def test_the_frames_of_each_tenant_have_a_lane_of_their_own():
    lanes = ConnectionLanes()
    chosen = [lanes.choose(tenant, "/detector", 60_000, 0) for tenant in "abcda"]
    assert chosen == [1, 2, 3, 4, 1]
    assert lanes.choose("a", "/detector", 8, 0) == 0


def test_small_requests_leave_the_small_lane_while_their_model_gives_large_answers():
    lanes = ConnectionLanes()
    lanes.note_answer("/mask", 3_000_000, 0)
    lanes.note_answer("/chat", 300, 0)
    assert [lanes.choose("a", path, 8, 1) for path in ("/mask", "/chat")] == [1, 0]
    assert lanes.choose("a", "/mask", 8, LARGE_FOR_S) == 0


def test_any_number_of_tenants_share_the_few_lanes():
    lanes = ConnectionLanes()
    chosen = {lanes.choose(str(number), "/detector", 60_000, 0) for number in range(2 * KNOWN_MAX)}
    assert chosen == set(range(1, BULK_LANES + 1))
    assert len(lanes._lanes) <= KNOWN_MAX
