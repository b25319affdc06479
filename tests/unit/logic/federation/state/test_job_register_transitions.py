from dataclasses import replace

import msgpack
import pytest

from agent.foundation.errors import Malformed
from agent.logic.election.committee_reconfiguration import CommitteeRoster
from agent.logic.election.proposer import Refusal
from agent.logic.federation.state.job_register_transitions import (
    COMPARED_METRICS,
    OPERATIONS_KEPT,
    VERSIONS_KEPT,
    Change,
    Cycle,
    CycleVersion,
    Evaluation,
    JobValue,
    ModelCheck,
    ParentRound,
    adopt_above,
    better,
    blob_digest,
    claim,
    commit_round,
    decode,
    encode_value,
    evaluation,
    fail,
    finish,
    go_on_alone,
    initialise,
)
from agent.logic.federation.state.metric_averaging import METRICS_MAX, combine_metrics
from agent.wire.catalog_documents import JobLength
from agent.wire.limits import REGISTER_VALUE_BYTES_MAX
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.training_work import WorkTotals
from tests.unit.logic.federation.federated_site import ANNA, BERT, ME, digest, job, value


def applied(change: Change, before: JobValue | None) -> JobValue:
    after = change(None if before is None else pack(before))
    assert isinstance(after, bytes), after
    result = decode(after)
    assert result is not None
    return result


def refused(change: Change, before: JobValue | None) -> str:
    after = change(None if before is None else pack(before))
    assert isinstance(after, Refusal)
    return after.reason


def commit(round_: int, epoch: int = 1, operation: bytes = b"c", **more: object) -> Change:
    options: dict[str, object] = {"rounds": 3, "has_end": True, "base": digest("p0")} | more
    return commit_round(round_, digest("p"), digest("c"), epoch, operation, **options)


def test_the_first_claim_opens_the_register_with_epoch_one() -> None:
    first = applied(claim(job(), ME, 0, b"a"), None)
    assert (first.epoch, first.aggregator, first.round, first.state) == (1, ME, 0, "running")


def test_a_claim_of_an_outdated_epoch_is_refused() -> None:
    assert "epoch is 5" in refused(claim(job(), ME, 4, b"a"), value(epoch=5))
    assert applied(claim(job(), ME, 5, b"a"), value(epoch=5)).epoch == 6


def test_a_claim_whose_outcome_was_unknown_is_recognised() -> None:
    once = applied(claim(job(), ME, 1, b"a"), value())
    assert applied(claim(job(), ME, 1, b"a"), once) == once


@pytest.mark.parametrize("state", ["finished", "failed"])
def test_an_ended_job_cannot_be_claimed_or_failed(state: str) -> None:
    assert state in refused(claim(job(), ME, 1, b"a"), value(state=state))
    assert state in refused(fail("x", 1, b"a"), value(state=state))


def test_every_change_but_a_claim_is_fenced_by_the_epoch() -> None:
    newer = value(epoch=2, aggregator=BERT, parameters=None)
    for change in (initialise(digest("p"), 1, b"a"), commit(1), finish(digest("m"), 1, 1, b"a"), fail("x", 1, b"a")):
        assert "epoch is 2" in refused(change, newer)


def test_no_change_but_a_claim_opens_a_register() -> None:
    assert "nobody has claimed" in refused(commit(1), None)


def test_parameters_are_initialised_once() -> None:
    assert applied(initialise(digest("p"), 1, b"a"), value(parameters=None)).parameters
    assert "already" in refused(initialise(digest("q"), 1, b"a"), value())


def test_rounds_are_committed_one_by_one() -> None:
    assert applied(commit(1), value()).round == 1
    assert "round 0 is committed" in refused(commit(2), value())
    assert "round 1 is committed" in refused(commit(1), value(round=1))


def test_a_round_that_started_from_other_parameters_is_not_committed() -> None:
    assert "other parameters" in refused(commit(1, base=digest("q")), value())


# --- regions -------------------------------------------------------------------------------------
FIRST = ParentRound(0, 0, digest("g0"), 0)


def a_region(*changes: Change) -> JobValue:
    """A region's register after these changes of a fresh one."""
    held = applied(claim(job(), ME, 0, b"0"), None)
    for change in changes:
        held = applied(change, held)
    return held


def test_a_region_adopts_each_round_of_the_whole_job_once_and_only_forwards() -> None:
    begun = a_region(adopt_above(FIRST, 1, b"1"))
    assert (begun.parameters, begun.alone, begun.is_waiting) == (digest("g0"), 0, False)
    assert "already" in refused(adopt_above(FIRST, 1, b"2"), begun)
    done = applied(commit(1, base=digest("g0"), rounds=9, samples=70), begun)
    assert done.above is not None
    assert (done.alone, done.is_waiting, done.above.samples) == (1, True, 70)
    second = ParentRound(0, 1, digest("g1"), 1)
    assert "committed round 0" in refused(adopt_above(second, 1, b"3"), begun)
    again = applied(adopt_above(second, 1, b"3"), done)
    assert (again.parameters, again.round, again.alone) == (digest("g1"), 1, 0)
    assert "epoch is 1" in refused(adopt_above(second, 2, b"4"), done)
    recovered = applied(adopt_above(ParentRound(1, 0, digest("g0"), 1), 1, b"5"), again)
    assert recovered.parameters == digest("g0"), "the whole job was taken over, further back"


def test_a_region_that_goes_on_alone_writes_down_what_may_have_been_counted() -> None:
    done = a_region(adopt_above(FIRST, 1, b"1"), commit(1, base=digest("g0"), rounds=9, operation=b"2"))
    alone = applied(go_on_alone(1, 1, b"3"), done)
    assert alone.above is not None
    assert (alone.above.told, alone.above.told_round) == (digest("p"), 1)
    assert not alone.is_waiting
    assert "alone already" in refused(go_on_alone(1, 1, b"4"), alone)
    further = applied(commit(2, base=digest("p"), rounds=9, operation=b"5"), alone)
    assert further.is_waiting
    still = applied(go_on_alone(2, 1, b"6"), further)
    assert still.above is not None
    assert (still.above.told_round, still.above.alone_from) == (1, 2)
    assert {digest("g0"), digest("p"), digest("c")} == still.blobs
    assert "committed round 0" in refused(go_on_alone(0, 1, b"7"), a_region(adopt_above(FIRST, 1, b"1")))
    ordered = [done, alone, further, still]
    assert sorted(ordered, key=lambda state: state.progress) == ordered


def test_a_repeated_commit_is_recognised_even_after_another_claim() -> None:
    done = applied(commit(1), value())
    taken = applied(claim(job(), BERT, 1, b"b"), done)
    assert applied(commit(1), taken) == taken


def test_the_last_round_leads_to_the_export_or_the_end() -> None:
    assert applied(commit(3), value(round=2)).state == "exporting"
    assert applied(commit(3, has_end=False), value(round=2)).state == "finished"
    assert "running" in refused(finish(digest("m"), 1, 1, b"a"), value())
    assert applied(finish(digest("m"), 9, 1, b"a"), value(state="exporting")).exported_bytes == 9


def of(accuracy: float, loss: float = 1.0) -> tuple[tuple[str, float], ...]:
    return (("accuracy", accuracy), ("loss", loss), ("holdout", 10.0))


def test_the_most_accurate_round_is_remembered_and_the_first_parameters_are_none() -> None:
    now = value()
    for round_, metrics in enumerate((of(0.9), of(0.5), of(0.7), of(0.7, 0.5), of(0.6)), 1):
        change = commit(round_, operation=b"%d" % round_, base=now.parameters, rounds=9, metrics=metrics)
        now = replace(applied(change, now), parameters=digest(f"p{round_}"))
    assert now.best is not None
    assert (now.best.round, now.best.parameters) == (3, digest("p3"))
    assert now.named - now.blobs == {digest("p3")}
    ended = replace(now, state="exporting")
    assert applied(finish(None, 0, 1, b"a", of(0.6)), ended).best == now.best
    last = applied(finish(None, 0, 1, b"a", of(0.8)), ended)
    assert last.best == last.final == Evaluation(5, digest("p5"), of(0.8))


@pytest.mark.parametrize(("best_by", "best_round"), [("auc", 2), ("-mae", 3), ("mae", 1), ("", 0), ("auk", 0)])
def test_the_metric_that_the_job_names_selects_the_best_round(best_by: str, best_round: int) -> None:
    best = None
    made = (("auc", 0.6), ("mae", 9.0)), (("auc", 0.9), ("mae", 5.0)), (("auc", 0.7), ("mae", 1.0))
    for round_, metrics in enumerate((made[1], *made)):  # the first parameters are untrained
        best = better(best, round_, digest(f"p{round_}"), metrics, best_by)
    assert (best.round if best else 0) == best_round


@pytest.mark.parametrize("name", ["loss", "mse"])
def test_without_an_accuracy_the_lowest_loss_is_the_best(name: str) -> None:
    best = None
    for round_, loss in enumerate((0.1, 0.9, 0.3, 0.5)):
        best = better(best, round_, digest("p"), ((name, loss),))
    assert best is not None
    assert best.round == 2


def test_two_rounds_with_as_many_metrics_as_may_be_fit_into_a_register() -> None:
    """All other fields are as long as they get; the reason has letters of two bytes."""
    names = [f"{number}" * 32 for number in range(METRICS_MAX)]
    metrics = combine_metrics([(1, dict.fromkeys([*names, "holdout"], 0.5), False)]).metrics
    four = digest("p")
    full = value(
        job="j" * 80,
        epoch=2**60,
        round=10_000,
        contributions=four,
        exported=four,
        exported_bytes=2**60,
        reason="\N{LATIN SMALL LETTER E WITH ACUTE}" * 400,
        carried=four,
        operations=(b"o" * 48,) * OPERATIONS_KEPT,
        recoveries=99,
        roster=CommitteeRoster(2**60, (ME,) * 5, (ANNA,) * 5),
        totals=WorkTotals(2**60, 2**60, 2**60, 1.5),
        extension=JobLength(10_000, 1000),
        cycle=Cycle(
            *(10_000, 10_000, 2**42),
            (CycleVersion(10_000, 10_000, four, 2**40, 2**42, "predict"),) * VERSIONS_KEPT,
            *(10_000, 10_000, four),
            served_metrics=tuple((name, 0.1) for name in (*COMPARED_METRICS, names[0])),
        ),
    )
    for figures in (metrics, tuple((name.replace("1", "\N{KANGXI RADICAL ONE}"), 0.1) for name, _ in metrics)):
        judged = evaluation(9, four, (*figures, ("sites", 4.0)))
        check = ModelCheck("r" * 16, "w" * 160)
        held = replace(full, best=judged, final=replace(judged, by_site=four, start_check=check, served_check=check))
        assert len(encode_value(held)) <= REGISTER_VALUE_BYTES_MAX
        assert decode(encode_value(held)) == held
    assert dict(evaluation(9, four, metrics).all_metrics) == {**dict.fromkeys(names, 0.5), "holdout": 0.5}


def test_the_released_version_reads_the_first_eight_metrics_of_an_evaluation() -> None:
    """Its ``Evaluation`` ends with ``metrics``, of which it reads no more than eight."""
    metrics = tuple((f"m{number}", 0.5) for number in range(11))
    plain = msgpack.unpackb(pack(evaluation(3, digest("p3"), metrics)))
    assert plain[:3] == [3, digest("p3"), [list(metric) for metric in metrics[:8]]]
    assert len(msgpack.unpackb(pack(evaluation(3, digest("p3"), metrics[:8])))) == 3


def test_a_model_that_cannot_be_exported_fails_the_job_and_keeps_its_parameters() -> None:
    ended = value(round=3, state="exporting", parameters=digest("p3"))
    failed = applied(finish(None, 0, 1, b"a", of(0.8), "export: no"), ended)
    assert (failed.state, failed.reason, failed.parameters) == ("failed", "export: no", digest("p3"))
    assert failed.final is not None


def test_the_released_version_reads_a_value_with_evaluations_and_passes_over_them() -> None:
    """Its ``JobValue`` has no fields after ``above``; a longer array is what newer senders send."""
    evaluated = Evaluation(3, digest("p3"), of(0.8))
    short, long = (msgpack.unpackb(pack(state)) for state in (value(), value(final=evaluated)))
    assert long[: len(short)] == short
    assert unpack(JobValue, msgpack.packb(short)) == value()


def test_progress_grows_with_every_change() -> None:
    chain = [value(parameters=None)]
    for change in (
        initialise(digest("p0"), 1, b"1"),
        claim(job(), ME, 1, b"2"),
        commit(1, 2, b"3"),
        claim(job(), ANNA, 2, b"4"),
        commit(2, 3, b"5", base=digest("p")),
        commit(3, 3, b"6", base=digest("p")),
        finish(digest("m"), 1, 3, b"7"),
    ):
        chain.append(applied(change, chain[-1]))
    progress = [state.progress for state in chain]
    assert progress == sorted(set(progress))


def test_the_largest_value_fits_the_register() -> None:
    big = value(
        contributions=digest("c"),
        exported=digest("e"),
        reason="x" * 400,
        operations=tuple(bytes([n]) * 48 for n in range(OPERATIONS_KEPT)),
    )
    assert len(pack(big)) < REGISTER_VALUE_BYTES_MAX


def test_a_value_of_another_version_is_malformed() -> None:
    with pytest.raises(Malformed):
        decode(b"\x01")
    assert decode(None) is None


def test_equal_bytes_have_equal_digests() -> None:
    assert blob_digest(b"a" * 300_000) == blob_digest(b"a" * 300_000) != blob_digest(b"a")


@pytest.mark.parametrize(
    ("rounds", "winner"),
    [
        pytest.param([(0.8, 300), (0.95, 200), (0.82, 300)], 3, id="a site misses one round"),
        pytest.param([(0.95, 200), (0.8, 300), (0.7, 300)], 2, id="a site misses the first round"),
        pytest.param([(0.8, 300), (0.95, 200), (0.94, 200)], 1, id="a site is gone and nothing improves"),
        pytest.param([(0.8, 300), (0.95, 200), (0.97, 200)], 3, id="a site is gone and the model improves"),
    ],
)
def test_a_round_does_not_become_the_best_because_hard_rows_are_missing(rounds, winner):
    best = None
    for number, (accuracy, rows) in enumerate(rounds, 1):
        best = better(best, number, digest("p"), (("accuracy", accuracy), ("holdout", float(rows))))
        best = unpack(type(best), pack(best))
    assert best.round == winner
