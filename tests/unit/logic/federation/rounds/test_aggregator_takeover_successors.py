"""First parameters that one site, or no site, can make."""

import pytest

from agent.logic.federation.rounds.aggregator import RESIGNED_S
from agent.logic.federation.rounds.aggregator_takeover import (
    CANNOT_AGGREGATE,
    CODE_FAILED,
    NOT_APPROVED,
    NOT_KNOWN,
    SEARCH_PAUSE_S,
    SEARCHES_MAX,
    STILL_FETCHING,
    UNABLE,
)
from agent.logic.federation.state.events import Called, Initialise, WorkFailed
from agent.logic.training.code_report_filter import NEEDS_DATA, NO_EXAMPLE_HERE, NO_PYTORCH
from agent.wire.mesh_calls import Declined, Done, Reply, TakeOver
from tests.unit.logic.federation.federated_site import ANNA, BERT, JOB, ME, Bench, answered, asked, job, of, value

ERROR = "KeyError 'Sorte' at main.py:21"


def failed(cause: str, error: str = ERROR) -> Bench:
    """A job whose first parameters could not be made here."""
    bench = Bench(job(), ANNA, BERT).start()
    bench.run_to(3.0)
    (work,) = of(bench.effects, Initialise)
    bench.step(WorkFailed(work.token, error, (), cause))
    return bench


def answer_all(bench: Bench, *replies: Reply | None, times: int = SEARCHES_MAX) -> None:
    for _ in range(times):
        assert not bench.machine.is_over
        questions = asked(bench.effects, TakeOver)[-2:]
        assert {ask.site for ask in questions} == {ANNA, BERT}
        for question, reply in zip(questions, replies, strict=True):
            bench.reply(question, reply)
        bench.run_to(bench.now + SEARCH_PAUSE_S)


def test_the_job_ends_at_once_if_its_code_fails_and_no_other_site_can_begin() -> None:
    bench = failed("code")
    answer_all(bench, Declined(CANNOT_AGGREGATE), Declined(CODE_FAILED + ERROR))
    assert bench.machine.value is not None
    assert bench.machine.value.state == "failed"
    assert ERROR in bench.machine.value.reason


@pytest.mark.parametrize("cause", ["code", "site"])
def test_the_job_goes_on_if_another_site_takes_over(cause: str) -> None:
    bench = failed(cause)
    answer_all(bench, Declined(CANNOT_AGGREGATE), Done(), times=1)
    bench.run_to(30.0)
    assert bench.machine.value is not None
    assert bench.machine.value.state == "running"
    assert len(of(bench.effects, Initialise)) == 1


def test_a_site_that_keeps_its_data_from_the_job_says_why_instead_of_asking_for_an_example() -> None:
    bench = Bench(job(), ANNA, BERT).start()
    bench.run_to(3.0)
    (work,) = of(bench.effects, Initialise)
    bench.around.refuses = "the job's residency is anywhere"
    bench.step(WorkFailed(work.token, NO_EXAMPLE_HERE, (), "site"))
    answer_all(bench, Declined(CANNOT_AGGREGATE), Declined(CANNOT_AGGREGATE))
    assert bench.machine.value is not None
    assert bench.machine.value.reason == "no site can begin the job: the job's residency is anywhere"


def test_the_job_ends_at_once_if_no_site_can_read_its_data() -> None:
    bench = failed("site")
    answer_all(bench, Declined(CANNOT_AGGREGATE), Declined(UNABLE + "the file is missing"))
    assert bench.machine.value is not None
    assert bench.machine.value.reason == f"no site can begin the job: {ERROR}; the file is missing"
    assert ERROR in bench.machine.participant.trouble


@pytest.mark.parametrize(
    ("own", "reply"),
    [(ERROR, NOT_APPROVED), (NEEDS_DATA, CANNOT_AGGREGATE), (NO_PYTORCH, UNABLE + NO_PYTORCH)],
    ids=str,
)
def test_one_site_that_lacks_data_or_pytorch_leaves_the_job_to_those_that_come_later(own: str, reply: str) -> None:
    bench = failed("site", own)
    for _ in range(5):  # more often than other failures would allow
        answer_all(bench, Declined(CANNOT_AGGREGATE), Declined(reply))
        assert not bench.machine.is_over
        bench.run_to(bench.now + RESIGNED_S)
        work = of(bench.effects, Initialise)[-1]
        bench.step(WorkFailed(work.token, own, (), "site"))


@pytest.mark.parametrize("reply", [None, Declined(STILL_FETCHING)], ids=str)
def test_a_site_that_may_begin_the_job_later_keeps_it_from_ending(reply: Reply | None) -> None:
    bench = failed("code")
    answer_all(bench, Declined(CANNOT_AGGREGATE), reply)
    assert not bench.machine.is_over


def test_a_site_that_does_not_know_the_epoch_yet_is_asked_again() -> None:
    bench = failed("code")
    answer_all(bench, Declined(CANNOT_AGGREGATE), Declined(NOT_KNOWN), times=1)
    answer_all(bench, None, Done(), times=1)
    assert not bench.machine.is_over


def test_a_site_where_the_code_has_failed_does_not_take_over_again() -> None:
    bench = failed("code")
    bench.machine._adopt(value(epoch=2, aggregator=ANNA, parameters=None), bench.now)
    assert answered(bench.step(Called(5, ANNA, TakeOver(JOB, 2)))) == Declined(CODE_FAILED + ERROR)
    assert ME != ANNA
