"""Small requests do not queue behind bulk data, nor one tenant behind the burst of another."""

from agent.logic.serving.connection_lanes import BULK_LANES, LARGE_FOR_S, SMALL_TOTAL_BYTES, ConnectionLanes

SITE = (b"depot", "192.0.2.1", 7947, "DE")
OTHER_SITE = (b"yard", "192.0.2.2", 7947, "DE")


def make_lanes(incoming=()):
    return ConnectionLanes(lambda _, lane: 3_000_000 if lane in incoming else 0)


def test_the_frames_of_each_tenant_have_a_lane_of_their_own():
    lanes = make_lanes()
    assert [lanes.enter(SITE, tenant, "/detector", 60_000, 0) for tenant in "abcda"] == [1, 2, 3, 4, 1]
    assert lanes.enter(SITE, "a", "/detector", 8, 0) == 0


def test_small_requests_leave_the_small_lane_while_their_model_gives_large_answers():
    lanes = make_lanes()
    lanes.note_answer("/mask", 3_000_000, 0)
    lanes.note_answer("/chat", 300, 0)
    assert [lanes.enter(SITE, "a", path, 8, 1) for path in ("/mask", "/chat")] == [1, 0]
    assert lanes.enter(SITE, "a", "/mask", 8, LARGE_FOR_S) == 0


def test_more_tenants_than_lanes_avoid_the_lane_of_a_burst():
    lanes = make_lanes()
    burst = {lanes.enter(SITE, "camera", "/detector", 60_000, 0) for _ in range(30)}
    others = {lanes.enter(SITE, str(number), "/chat", 5000, 0) for number in range(20)}
    assert (burst, others) == ({1}, set(BULK_LANES) - {1})


def test_a_burst_of_small_bodies_overflows_into_a_bulk_lane():
    lanes = make_lanes()
    chosen = [lanes.enter(SITE, "camera", "/detector", 4000, 0) for _ in range(300)]
    assert chosen.count(0) == SMALL_TOTAL_BYTES // 4000 + 1
    assert lanes.enter(SITE, "desk", "/detector", 8, 0) == 0
    assert lanes.enter(OTHER_SITE, "camera", "/detector", 4000, 0) == 0


def test_requests_avoid_lanes_in_which_an_unexpected_large_answer_arrives():
    incoming = set()
    lanes = make_lanes(incoming)
    assert lanes.enter(SITE, "camera", "/mask", 8, 0) == 0
    incoming.update((0, 1))
    assert lanes.enter(SITE, "desk", "/chat", 8, 0) == 2


def test_nothing_is_kept_of_requests_that_have_ended():
    lanes = make_lanes()
    entered = [(lanes.enter(SITE, "a", "/detector", size, 0), size) for size in (0, 0, 8, 60_000, 60_000)]
    for lane, size in entered:
        lanes.leave(SITE, lane, "a", size)
    assert not lanes._open_bytes
