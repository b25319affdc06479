from agent.logic.federation.state.blob_pins import GUESTS_MAX, KEEPING_MAX, BlobPins
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.events import FetchBlob, ForgetBlob, Label
from agent.logic.federation.state.job_register_transitions import JobValue
from agent.wire.mesh_calls import Declined, Done, Keep
from tests.unit.logic.federation.federated_site import (
    ANNA,
    BERT,
    CARL,
    JOB,
    ME,
    Around,
    answered,
    contributions,
    digest,
    job,
    new_outbox,
    of,
    value,
)


class Bench:
    def __init__(self) -> None:
        self.outbox, self.around = new_outbox(), Around(ANNA)
        self.value: JobValue | None = value()
        self.blob_pins = BlobPins(JobEnv(job(), ME, self.outbox, self.around), lambda: self.value)

    def move(self, held: JobValue) -> set[bytes]:
        self.value = held
        self.blob_pins.moved(held)
        return self.forgotten()

    def forgotten(self) -> set[bytes]:
        """Blobs that may be removed."""
        gone = {f.digest for f in of(self.outbox.take(), ForgetBlob) if not self.blob_pins.needs(f.digest)}
        self.around.held -= gone
        return set(gone)


def test_a_keep_call_is_answered_when_everything_is_here() -> None:
    bench = Bench()
    bench.around.held.add(digest("b"))
    bench.blob_pins.keep(1, ANNA, Keep(JOB, (digest("a"), digest("b"))))
    assert [f.digest for f in of(bench.outbox.take(), FetchBlob)] == [digest("a")]
    bench.blob_pins.blob_arrived(digest("a"), 1.0)
    effects = bench.outbox.take()
    assert answered(effects) == Done()
    assert {label.digest for label in of(effects, Label)} == {digest("a"), digest("b")}


def test_what_a_commit_is_about_to_name_is_needed() -> None:
    bench = Bench()
    bench.blob_pins.made(digest("p1"))
    assert bench.blob_pins.needs(digest("p1")), "another job may have made the same bytes"
    bench.blob_pins.give_back()
    assert not bench.blob_pins.needs(digest("p1"))


def test_a_keep_call_whose_blob_cannot_be_had_is_declined() -> None:
    bench = Bench()
    bench.blob_pins.keep(1, ANNA, Keep(JOB, (digest("a"),)))
    bench.outbox.take()
    bench.blob_pins.blob_missing(digest("a"), 1.0)
    assert isinstance(answered(bench.outbox.take()), Declined)


def test_calls_to_keep_are_bounded() -> None:
    bench = Bench()
    for call in range(KEEPING_MAX):
        bench.blob_pins.keep(call, ANNA, Keep(JOB, (digest(f"{call}"),)))
    bench.outbox.take()
    bench.blob_pins.keep(999, ANNA, Keep(JOB, (digest("one more"),)))
    assert isinstance(answered(bench.outbox.take()), Declined)


def test_a_site_outside_the_residency_keeps_nothing() -> None:
    bench = Bench()
    bench.around.outlaws = {ME}
    bench.blob_pins.keep(1, ANNA, Keep(JOB, (digest("a"),)))
    assert isinstance(answered(bench.outbox.take()), Declined)


def test_what_was_promised_stays_until_the_history_tells_that_it_was_not_committed() -> None:
    bench = Bench()
    bench.around.held |= {digest("a")}
    bench.blob_pins.keep(1, ANNA, Keep(JOB, (digest("a"),)))
    bench.outbox.take()
    assert bench.blob_pins.needs(digest("a"))
    assert bench.move(value(round=1, parameters=digest("p1"))) == set()
    bench.value = value(round=1, parameters=digest("p1"), state="finished")
    bench.blob_pins.end([])
    assert digest("a") in bench.forgotten()


def test_the_parameters_of_this_round_and_the_last_stay() -> None:
    bench = Bench()
    bench.around.held |= {digest(f"p{n}") for n in range(4)}
    assert bench.move(value()) == set()
    assert bench.move(value(round=1, parameters=digest("p1"))) == set()
    assert bench.move(value(round=2, parameters=digest("p2"))) == {digest("p0")}
    assert bench.move(value(round=3, parameters=digest("p3"))) == {digest("p1")}


def test_old_parameters_that_arrive_late_are_forgotten() -> None:
    bench = Bench()
    for round_ in (0, 1, 2):
        bench.move(value(round=round_, parameters=digest(f"p{round_}")))
    bench.around.held.add(digest("p0"))
    bench.blob_pins.blob_arrived(digest("p0"), 1.0)
    assert bench.forgotten() == {digest("p0")}


def test_a_restart_forgets_what_has_served_meanwhile() -> None:
    bench = Bench()
    bench.around.held |= {digest(f"p{n}") for n in range(4)}
    bench.value = value(round=3, parameters=digest("p3"))
    contents = [contributions(n)[2] for n in (1, 2, 3)]
    bench.blob_pins.restore(bench.value, contents)
    assert bench.forgotten() == {digest("p0"), digest("p1")}


def test_borrowed_updates_go_back_even_those_that_arrive_later() -> None:
    bench = Bench()
    bench.around.held.add(digest("u1"))
    bench.blob_pins.borrow(digest("u1"))
    bench.blob_pins.borrow(digest("u2"))
    bench.blob_pins.give_back()
    assert bench.forgotten() == {digest("u1")}
    bench.blob_pins.blob_arrived(digest("u2"), 1.0)
    assert bench.forgotten() == {digest("u2")}


def test_a_result_that_was_committed_is_not_given_back() -> None:
    bench = Bench()
    bench.around.held |= {digest("p1"), digest("lost")}
    bench.blob_pins.made(digest("p1"))
    bench.blob_pins.made(digest("lost"))
    bench.value = value(round=1, parameters=digest("p1"))
    bench.blob_pins.give_back()
    assert bench.forgotten() == {digest("lost")}


def test_what_an_aggregator_had_kept_before_it_was_known_stays() -> None:
    """Its claim was decided by others; many more ask in vain afterwards."""
    bench = Bench()
    kept = Keep(JOB, (digest("p1"), digest("c1")))
    bench.around.held |= set(kept.blobs)
    bench.blob_pins.keep(1, BERT, kept)
    bench.move(value(round=1, epoch=2, aggregator=BERT, parameters=digest("p1"), contributions=digest("c1")))
    for call in range(2, 30):
        blobs = tuple(digest(f"junk {call} {n}") for n in range(8))
        bench.around.held |= set(blobs)
        bench.blob_pins.keep(call, CARL, Keep(JOB, blobs))
    bench.forgotten()
    assert {digest("p1"), digest("c1")} <= bench.around.held
    assert sum(bench.blob_pins.needs(blob) for blob in bench.around.held) <= GUESTS_MAX + 3
