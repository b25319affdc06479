"""Which request is blamed for an engine's crash, and which ones run again."""

from agent.features.model_servers.logic.culprit_search import (
    SUSPECTS_MAX,
    CulpritSearch,
    EngineRequest,
    Standing,
    list_traits,
)

PLAIN = {"messages": [{}], "max_tokens": 100}


def make(sent_at, *, has_begun=False, **more):
    return EngineRequest(list_traits(PLAIN | more, 200), start=1, sent_at=sent_at, has_begun=has_begun)


def end(search, requests, crashed_at, start=1):
    for request in requests:
        request.start = start
        search.note_lost(request)
    search.judge(start, crashed_at)


def test_the_only_request_of_a_crash_is_its_culprit():
    end(CulpritSearch(), [request := make(1)], crashed_at=2)
    assert request.standing is Standing.CULPRIT


def test_streams_with_tokens_and_requests_sent_after_the_crash_are_free():
    requests = [make(1, has_begun=True, seed=1), make(2), make(4, seed=1)]
    end(CulpritSearch(), requests, crashed_at=3)
    assert [request.standing for request in requests] == [Standing.FREE, Standing.CULPRIT, Standing.FREE]


def test_the_unusual_request_is_convicted_without_running_again_when_the_others_pass():
    search = CulpritSearch()
    answered = make(0, temperature=0.7)
    answered.is_answered = True
    search.forget(answered)
    unusual, first, second, newcomer = make(1, top_k=9), make(2, temperature=0.8), make(3), make(9)
    end(search, [second, unusual, first], crashed_at=4)
    for next_one in (first, second):
        assert [request for request in (unusual, first, second, newcomer) if search.may_run(request)] == [next_one]
        assert unusual.standing is Standing.SUSPECT
        search.note_passed(next_one)
    assert [first.standing, second.standing, unusual.standing] == [Standing.FREE, Standing.FREE, Standing.CULPRIT]
    assert search.may_run(newcomer)


def test_a_trial_that_crashes_the_engine_frees_the_prime_suspect():
    search, (poison, innocent) = CulpritSearch(), (make(1), make(2))
    end(search, [poison, innocent], crashed_at=3)
    poison.sent_at = 5
    end(search, [poison], crashed_at=6, start=2)
    assert (poison.standing, innocent.standing, search.may_run(innocent)) == (Standing.CULPRIT, Standing.FREE, True)


def test_nobody_is_convicted_by_elimination_after_a_suspect_has_left():
    search, requests = CulpritSearch(), [make(1), make(2), make(3)]
    end(search, requests, crashed_at=4)
    search.forget(requests[0])
    for request in requests[1:]:
        assert search.may_run(request)
        search.note_passed(request)
    assert {request.standing for request in requests[1:]} == {Standing.FREE}


def test_only_the_latest_of_many_requests_wait_for_the_restart():
    requests = [make(number) for number in range(100)]
    end(CulpritSearch(), requests, crashed_at=100)
    assert [request for request in requests if request.standing is Standing.SUSPECT] == requests[-SUSPECTS_MAX:]


def test_a_kill_is_blamed_only_on_a_request_that_was_lost_before():
    search, (first, second) = CulpritSearch(), (make(1), make(2))
    end(search, [first], crashed_at=None)
    assert first.standing is Standing.FREE
    end(search, [first, second], crashed_at=None, start=2)
    assert (first.standing, second.standing) == (Standing.CULPRIT, Standing.FREE)


def test_a_request_that_notices_the_end_late_does_not_wait_for_a_verdict():
    search = CulpritSearch()
    search.judge(1, 2)
    search.note_lost(request := make(1))
    assert request.standing is Standing.FREE
