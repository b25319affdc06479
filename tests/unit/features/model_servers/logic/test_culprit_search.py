"""Which request is blamed for an engine's crash, and which ones run again."""

import pytest

from agent.features.model_servers.logic.culprit_search import SUSPECTS_MAX, CulpritSearch, EngineRequest, Standing
from agent.logic.serving.error_responses import ApplicationPaused, EngineCrashed

FREE, CULPRIT, PAUSED = Standing.FREE, EngineCrashed, ApplicationPaused


@pytest.fixture
def search():
    return CulpritSearch()


def make(sent_at, *, owner=b"shop", has_begun=False, **more):
    content = {"prompt": f"number {sent_at}", "max_tokens": 100} | more
    return EngineRequest(owner, b"model", content, sent_at=sent_at, has_begun=has_begun)


def end(search, requests, crashed_at, start=1):
    for request in requests:
        request.start = start
        search.note_lost(request)
    search.judge(start, crashed_at, 0)


def fail_trial(search, start):
    end(search, search.trials[:1], 100, start)


def pass_trials(search):
    while search.trials:
        search.note_passed(0)


def verdicts(search, *requests):
    def judge(request):
        try:
            search.check(request, 0)
        except (CULPRIT, PAUSED) as error:
            return type(error)
        return request.standing

    return [*map(judge, requests)]


def test_a_request_that_came_after_the_crash_is_no_suspect(search):
    requests = [make(2), make(4, seed=1)]
    end(search, requests, crashed_at=3)
    assert verdicts(search, *requests) == [CULPRIT, FREE]


def test_the_unusual_request_is_convicted_without_running_again_when_the_others_pass(search):
    search.note_harmless(make(0, seed=5))
    unusual, first, second = make(1, top_k=9), make(2, seed=6), make(3)
    end(search, [second, unusual, first], crashed_at=4)
    assert (search.trials, verdicts(search, unusual)) == ([first, second], [Standing.SUSPECT])
    pass_trials(search)
    assert verdicts(search, first, second, unusual) == [FREE, FREE, CULPRIT]


def test_a_trial_that_crashes_the_engine_lets_the_prime_suspect_clear_itself(search):
    poison, innocent = make(1), make(2, owner=b"bank", seed=1)
    end(search, [poison, innocent], crashed_at=3)
    fail_trial(search, start=2)
    assert search.trials == [innocent]
    pass_trials(search)
    assert verdicts(search, poison, innocent) == [CULPRIT, FREE]


def test_an_application_that_had_a_culprit_is_suspected_first(search):
    end(search, [make(1)], crashed_at=1)
    poison, innocent = make(2), make(3, owner=b"bank", seed=1)
    end(search, [poison, innocent], crashed_at=3, start=2)
    assert search.trials == [innocent]


def test_a_crash_in_the_middle_of_an_unusual_stream_is_not_blamed_on_an_earlier_request(search):
    earlier, stream = make(1, owner=b"bank"), make(2, has_begun=True, min_tokens=5)
    end(search, [earlier, stream], crashed_at=3)
    pass_trials(search)
    assert verdicts(search, earlier, stream) == [FREE, CULPRIT]


def test_a_crash_in_the_middle_of_an_ordinary_stream_is_not_blamed_on_a_later_request(search):
    stream, later = make(1, has_begun=True), make(2, owner=b"bank")
    end(search, [stream, later], crashed_at=3)
    fail_trial(search, start=2)
    pass_trials(search)
    assert verdicts(search, stream, later) == [CULPRIT, FREE]


def test_at_a_busy_engine_one_wrong_verdict_does_not_lead_to_a_pause(search):
    for start in range(1, 6):
        hidden, batch = make(0), [make(100 * start + number, owner=b"bank") for number in range(20)]
        end(search, [hidden, *batch], crashed_at=999, start=start)
        pass_trials(search)
        assert verdicts(search, *batch).count(FREE) == len(batch) - (start == 1)


def test_only_the_same_request_shares_a_verdict(search):
    batch = [make(number, response_format={"type": "json_object"}) for number in range(4)]
    twin = make(3, response_format={"type": "json_object"}, stream=True)
    end(search, [twin, *batch], crashed_at=9)
    assert search.trials == batch[:3]
    pass_trials(search)
    assert verdicts(search, *batch, twin, make(10)) == [FREE, FREE, FREE, CULPRIT, CULPRIT, FREE]


def test_the_second_failed_trial_of_an_application_pauses_it(search):
    bystander, batch = make(1, owner=b"bank"), [make(number) for number in range(2, 7)]
    end(search, [bystander, *batch], crashed_at=9)
    search.note_passed(0)
    fail_trial(search, start=2)
    fail_trial(search, start=3)
    assert verdicts(search, bystander, *batch) == [FREE, CULPRIT, CULPRIT, PAUSED, PAUSED, PAUSED]
    assert not search.trials


def test_a_batch_whose_requests_come_one_by_one_is_paused_at_its_third_crash(search):
    end(search, [make(0)], crashed_at=9)
    for start in (2, 3):
        end(search, [make(start + number / 10) for number in range(5)], crashed_at=9, start=start)
        assert not search.trials
    assert verdicts(search, make(9)) == [PAUSED]


def test_only_the_latest_of_many_requests_wait_for_the_restart(search):
    requests = [make(number) for number in range(100)]
    end(search, requests, crashed_at=100)
    assert [request for request in requests if request.standing is Standing.SUSPECT] == requests[-SUSPECTS_MAX:]


def test_a_kill_is_blamed_only_on_a_request_that_was_lost_before(search):
    first, second = make(1), make(2)
    end(search, [first], crashed_at=None)
    assert verdicts(search, first) == [FREE]
    end(search, [first, second], crashed_at=None, start=2)
    assert verdicts(search, first, second) == [CULPRIT, FREE]


def test_a_request_that_notices_the_end_late_does_not_wait_for_a_verdict(search):
    search.judge(1, 2, 0)
    request = make(1)
    request.start = 1
    search.note_lost(request)
    assert request.standing is FREE
