"""An extension in one job's machine; ``tests/simulation/test_job_extended.py`` adds other sites and faults."""

import pytest

from agent.foundation.errors import Malformed, Refused
from agent.logic.federation.job_extension import check_extension
from agent.logic.federation.state.events import Aggregate, AttemptEnded, Extended, Paused, Train, Trained, WorkDone
from agent.logic.federation.state.job_register_transitions import JobValue, decode, encode_value, length_of
from agent.wire.catalog_documents import JobLength, Privacy, Repeat
from agent.wire.messagepack_codec import unpack
from tests.unit.logic.federation.federated_site import digest, job, of, value
from tests.unit.logic.federation.test_job_state_machine import a_round, alone


def test_an_extension_during_the_last_mean_keeps_the_outer_optimizers_state():
    bench = alone(rounds=1, outer="momentum")
    bench.around.held |= {digest("u1"), digest("p1"), digest("momentum")}
    bench.step(Trained(1, digest("p0"), digest("u1"), 7, ()))
    bench.step(Extended(JobLength(2)))
    bench.step(WorkDone(of(bench.effects, Aggregate)[-1].token, digest("p1"), 10, carried=digest("momentum")))
    assert (bench.machine.value.state, bench.machine.value.carried) == ("running", digest("momentum"))
    assert of(bench.effects, Train)[-1].round == 2


def test_an_extension_after_the_last_round_changes_nothing():
    bench = alone(rounds=1)
    a_round(bench, 1)
    bench.step(Extended(JobLength(2)))
    bench.run_to(bench.now + 10.0)
    assert length_of(bench.machine.job, bench.machine.value).rounds == 1


def test_a_paused_job_is_extended_and_its_pause_is_in_no_rounds_length():
    bench = alone(rounds=2)
    bench.run_to(bench.now + 4.0)
    a_round(bench, 1)
    bench.step(Paused(is_paused=True))
    bench.step(AttemptEnded(2, "the trainer was ended"))
    bench.step(Extended(JobLength(4)))
    bench.run_to(bench.now + 3600.0)
    assert bench.machine.value.extension == JobLength(4)
    bench.step(Paused(is_paused=False))
    for number in (2, 3):
        bench.run_to(bench.now + 5.0)
        a_round(bench, number)
    assert [bench.machine.history.content(number).took_ms for number in (1, 2, 3)] == [4000, 0, 5000]


@pytest.mark.parametrize(
    "fixed", [{"privacy": Privacy(epsilon=1.0)}, {"repeat": Repeat(1, 0.0, 9)}, {"evaluate_only": True}]
)
def test_some_jobs_have_fixed_rounds(fixed):
    with pytest.raises(Refused, match="cannot be extended"):
        check_extension(job(extension=JobLength(9), **fixed))


def test_sites_ignore_an_extension_that_a_command_would_have_refused():
    bench = alone(evaluate_only=True, rounds=1)
    bench.step(Extended(JobLength(9)))
    assert bench.machine.value.extension == JobLength()
    bench = alone()
    bench.step(Extended(JobLength(9, passes=1)))
    assert bench.machine.value.extension == JobLength(9)


def test_an_older_site_prevents_an_extension_and_cannot_read_one():
    with pytest.raises(Refused, match="runs at lyon"):
        check_extension(job(extension=JobLength(9)), ["lyon"])
    extended = value(extension=JobLength(9))
    assert decode(encode_value(extended)) == extended
    with pytest.raises(Malformed):
        unpack(JobValue, encode_value(extended))
