"""Which request is blamed for an engine's crash, and which ones run again."""

import pytest

from agent.features.model_servers.logic.culprit_search import (
    SUSPECTS_MAX,
    CulpritSearch,
    EngineRequest,
    Standing,
    list_traits,
)

PLAIN = {"max_tokens": 100, "temperature": 0.7}
FREE, CULPRIT = Standing.FREE, Standing.CULPRIT


def make(sent_at, *, owner=b"shop", has_begun=False, **more):
    content = PLAIN | {"prompt": f"{sent_at:03}"} | more
    return EngineRequest(owner, content, list_traits(content, 200), sent_at, sent_at=sent_at, has_begun=has_begun)


@pytest.fixture
def search():
    """It has seen a plain request."""
    found, answered = CulpritSearch(), make(0)
    answered.is_answered = True
    found.forget(answered)
    return found


def end(search, requests, crashed_at, start=1):
    for request in requests:
        request.start = start
        search.add(request)
        search.note_lost(request)
    search.judge(start, crashed_at)


def fail_trial(search, request, start):
    assert search.may_run(request)
    request.sent_at = 100 * start
    end(search, [request], request.sent_at, start)
    search.forget(request)


def standings(*requests):
    return [request.standing for request in requests]


def test_streams_with_tokens_and_requests_sent_after_the_crash_are_free(search):
    requests = [make(1, has_begun=True, seed=1), make(2), make(4, seed=1)]
    end(search, requests, crashed_at=3)
    assert standings(*requests) == [FREE, CULPRIT, FREE]


def test_the_unusual_request_is_convicted_without_running_again_when_the_others_pass(search):
    unusual, first, second, newcomer = make(1, top_k=9), make(2, temperature=0.8), make(3), make(9)
    end(search, [second, unusual, first], crashed_at=4)
    for next_one in (first, second):
        assert [request for request in (unusual, first, second, newcomer) if search.may_run(request)] == [next_one]
        assert unusual.standing is Standing.PRIME_SUSPECT
        search.note_passed(next_one)
    assert standings(first, second, unusual) == [FREE, FREE, CULPRIT]
    assert search.may_run(newcomer)


def test_a_trial_that_crashes_the_engine_lets_the_prime_suspect_clear_itself(search):
    poison, innocent = make(1), make(2)
    end(search, [poison, innocent], crashed_at=3)
    fail_trial(search, poison, start=2)
    assert search.may_run(innocent)
    search.note_passed(innocent)
    assert standings(poison, innocent) == [CULPRIT, FREE]


def test_the_prime_suspect_does_not_run_again_when_another_client_gives_up(search):
    impatient, prime = make(1), make(2)
    end(search, [impatient, prime], crashed_at=3)
    search.forget(impatient)
    assert prime.standing is CULPRIT


def test_the_same_request_and_those_with_the_same_unusual_parameter_share_the_verdict(search):
    of_batch, prime, waiting = make(1, top_k=9), make(2, top_k=9), make(5, top_k=9)
    plain, of_bank = make(5), make(5, owner=b"bank", top_k=9)
    for request in (waiting, plain, of_bank):
        search.add(request)
    end(search, [of_batch, prime], crashed_at=3)
    assert standings(of_batch, prime, waiting, plain, of_bank) == [CULPRIT, CULPRIT, CULPRIT, FREE, FREE]
    search.add(late := make(6, top_k=9))
    search.note_restart()
    assert standings(late, plain) == [CULPRIT, FREE]

    twins = [make(7, owner=b"kiosk", prompt="abc"), make(8, owner=b"kiosk", prompt="abc")]
    end(search, twins, crashed_at=9, start=2)
    assert standings(*twins) == [CULPRIT, CULPRIT]


def test_at_a_new_engine_ordinary_fields_do_not_make_requests_alike():
    search, culprit, waiting = CulpritSearch(), make(1), make(5)
    search.add(waiting)
    end(search, [culprit], crashed_at=2)
    assert standings(culprit, waiting) == [CULPRIT, FREE]


def test_a_second_culprit_of_one_batch_condemns_all_requests_of_its_application(search):
    bystander, batch = make(1, owner=b"bank"), [make(number) for number in range(2, 7)]
    end(search, [bystander, *batch], crashed_at=9)
    search.note_passed(bystander)
    fail_trial(search, batch[0], start=2)
    assert CULPRIT not in standings(*batch[1:])
    fail_trial(search, batch[1], start=3)
    assert (set(standings(*batch)), bystander.standing, search.may_run(bystander)) == ({CULPRIT}, FREE, True)


def test_only_the_latest_of_many_requests_wait_for_the_restart(search):
    requests = [make(number) for number in range(100)]
    end(search, requests, crashed_at=100)
    assert [request for request in requests if request.is_suspect] == requests[-SUSPECTS_MAX:]


def test_a_kill_is_blamed_only_on_a_request_that_was_lost_before(search):
    first, second = make(1), make(2)
    end(search, [first], crashed_at=None)
    assert first.standing is FREE
    end(search, [first, second], crashed_at=None, start=2)
    assert standings(first, second) == [CULPRIT, FREE]


def test_a_request_that_notices_the_end_late_does_not_wait_for_a_verdict(search):
    search.judge(1, 2)
    request = make(1)
    request.start = 1
    search.note_lost(request)
    assert request.standing is FREE
