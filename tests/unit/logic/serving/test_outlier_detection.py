"""The rule of health, with hosts named by letters."""

import pytest

from agent.logic.serving import outlier_detection
from agent.logic.serving.outlier_detection import HANGS, OUTDATED_S, SILENT_S, OutlierDetection
from agent.logic.serving.request_endings import Ending


class World:
    def __init__(self):
        self.health = OutlierDetection()
        self.now = 0.0

    def ask(self, failing="", answering="", application="shop"):
        """Let one request fail at some hosts, and then be answered by one or none."""
        earlier = ()
        for host in failing + answering:
            attempt = self.health.begin(host, application, self.now, earlier)
            self.now += 0.01
            self.health.end(attempt, Ending.FAILED if host in failing else Ending.ANSWERED, self.now, "status 500")
            earlier += (attempt,)

    def aside(self, application="other"):
        return "".join(host for host in "abc" if self.health.rest_s(host, self.now, application))

    def shown(self):
        return {outlier.host: outlier.why for outlier in self.health.outliers(self.now)}


@pytest.fixture
def world():
    found = World()
    for host in "abc":
        found.ask(answering=host)
    return found


def test_three_failures_of_good_requests_set_a_host_aside_until_it_answers(world):
    for _ in range(3):
        assert not world.aside()
        world.ask("a", "b")
    assert (world.aside(), world.shown()) == ("a", {"a": "status 500"})
    world.ask(answering="a")
    assert (world.aside(), world.shown()) == ("", {})


def test_a_host_that_fails_half_of_its_requests_stays_shown_between_its_failures(world):
    for _ in range(6):
        world.ask(answering="a")
        world.ask("a", "b")
    assert world.aside() == "a"
    for _ in range(8):
        assert "a" in world.shown()
        world.ask(answering="a")
    assert not world.shown()


def test_rare_failures_set_nothing_aside(world):
    for number in range(200):
        world.ask(*(("", "a") if number % 10 else ("a", "b")))
        assert not world.aside("shop")


def test_the_pauses_between_trials_grow_up_to_a_limit(world):
    for _ in range(3):
        world.ask("a", "b")
    pauses = []
    for _ in range(6):
        began = world.now
        while not world.health.due(world.now, is_stream=False):
            world.now += 0.1
        pauses.append(round(world.now - began))
        world.health.start_copy("a", 0.01, world.now)
        world.ask("a")
    assert pauses == [2, 4, 8, 16, 16, 16]
    world.now += 21
    assert not world.aside(), "without a copy, a real request is the trial"
    world.health.begin("a", "other", world.now)
    assert world.aside() == "a"


def test_requests_that_fail_everywhere_set_nothing_aside(world):
    for _ in range(50):
        world.ask("abc")
        world.ask("abc", application="second")
    assert world.aside() == world.aside("shop") == ""


@pytest.mark.parametrize("answering", ["", "b"])
def test_failures_of_one_application_leave_the_host_to_the_others(world, answering):
    for _ in range(50):
        world.ask("a", answering, "careless")
        world.ask(answering="a")
        assert (world.aside("shop"), world.shown()) == ("", {})
    assert world.aside("careless") == "a"


def test_failures_of_several_applications_count_for_all(world):
    for application in "wxyz":
        world.ask("a", application=application)
    assert world.aside() == "a"


@pytest.mark.parametrize("ending", [Ending.HUNG, Ending.STOPPED])
@pytest.mark.parametrize(("waited_s", "shown"), [(0.001, {}), (0.3, {}), (1.0, {"a": HANGS}), (5.0, {"a": HANGS})])
def test_only_a_long_wait_counts_against_a_host(world, ending, waited_s, shown):
    for _ in range(10):
        attempt = world.health.begin("a", "shop", world.now)
        world.now += waited_s
        world.health.end(attempt, ending, world.now)
    assert (world.shown(), world.aside()) == (shown, "")


@pytest.mark.parametrize(("second_s", "aside"), [(0.1, "a"), (30.0, "")])
def test_a_late_host_hangs_only_if_another_is_much_quicker(world, second_s, aside):
    first = world.health.begin("a", "shop", 1.0)
    assert [world.health.take_hedge(first, 61.0, now) for now in (3.9, 4.0, 4.1)] == [False, True, False]
    world.now = 4.0 + second_s
    world.health.end(world.health.begin("b", "shop", 4.0, (first,)), Ending.ANSWERED, world.now)
    assert world.aside() == aside


def test_a_host_whose_stream_broke_is_tried_with_a_stream(world):
    attempt = world.health.begin("a", "shop", world.now, is_stream=True)
    world.health.heard(attempt, world.now)
    world.health.end(attempt, Ending.FAILED, world.now)
    assert world.aside("shop") == "a"
    assert [world.health.due(3.0, is_stream=is_stream) for is_stream in (False, True)] == [[], ["a"]]


def test_a_silent_host_is_shown_while_its_clients_still_wait(world):
    for _ in range(3):
        world.health.begin("a", "shop", world.now)
    assert not world.shown()
    world.now += SILENT_S + 1
    assert world.shown() == {"a": HANGS}


def test_without_requests_a_failure_becomes_outdated_but_does_not_clear(world):
    for _ in range(3):
        world.ask("a")
    assert [outlier.is_outdated for now in (1, OUTDATED_S + 1) for outlier in world.health.outliers(now)] == [
        False,
        True,
    ]


def test_hosts_and_applications_are_limited(world, monkeypatch):
    monkeypatch.setattr(outlier_detection, "HOSTS_MAX", 3)
    for number in range(100):
        world.ask("a", application=str(number))
    assert len(world.health.troubled["a"]) == outlier_detection.APPLICATIONS_MAX
    world.ask("defgh")
    assert set(world.health.troubled) == set("fgh")


def test_an_answer_as_long_as_a_recent_one_is_not_hedged():
    detection = OutlierDetection()
    for took_s in (10, *[1] * 12):
        detection.end(detection.begin("a", "app", 0), Ending.ANSWERED, took_s)
    attempt = detection.begin("a", "app", 100)
    assert [detection.take_hedge(attempt, 400, now) for now in (112, 116)] == [False, True]


def test_a_request_is_no_longer_suspect_once_its_host_fails_them_all(world):
    attempts = [world.health.begin("a", "shop", world.now) for _ in range(4)]
    for attempt in attempts:
        world.health.end(attempt, Ending.FAILED, world.now)
    assert [attempt.is_lone_failure for attempt in attempts] == [True, True, False, False]
