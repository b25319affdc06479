"""The sites that evaluate the last parameters, and the combined result."""

from dataclasses import replace

import pytest

from agent.foundation.state_machine_interface import NEVER
from agent.logic.federation.rounds.evaluation import (
    MODELS_MAX,
    PERSONAL,
    SILENT_MAX,
    EvaluationRequests,
    Evaluator,
    fallback_of,
    judged,
)
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.events import Check, Checked, Evaluate, Evaluated, FetchBlob, ForgetBlob
from agent.logic.federation.state.job_register_transitions import Findings
from agent.wire.mesh_calls import MetricCounts, Notice, NoticeReply
from tests.unit.logic.federation.federated_site import ANNA, BERT, JOB, ME, Around, asked, digest, job, new_outbox, of

NOTICE = Notice(JOB, 1, 3, ME, evaluate=digest("p3"))
SOON = NoticeReply(participates=True, is_evaluating=True)


def said(accuracy: float, images: int, chance: float = 0.1) -> NoticeReply:
    metrics = (("accuracy", accuracy), ("loss", 1.0), ("chance", chance), ("holdout", float(images)))
    return NoticeReply(participates=True, metrics=metrics)


class Bench:
    """The aggregator at ``ME``, which has data itself."""

    def __init__(self) -> None:
        self.outbox, self.around = new_outbox(), Around(ANNA, BERT)
        self.around.held.add(digest("p3"))
        self.own = Evaluator(JobEnv(job(), ME, self.outbox, self.around), lambda: (ANNA,))
        self.ended: list[float] = []
        self.all = EvaluationRequests(JobEnv(job(), ME, self.outbox, self.around), self.own, self.ended.append)
        self.all.begin((ANNA, BERT, ME), NOTICE, 0.0)
        effects = self.outbox.take()
        self.asks = {ask.site: ask for ask in asked(effects, Notice)}
        assert of(effects, Evaluate) == [Evaluate(job(), digest("p3"))]
        self.own.evaluated(Evaluated(digest("p3"), said(0.5, 100).metrics))

    def wake(self) -> float:
        at = self.all.wake_at()
        assert at != NEVER
        self.all.woke(at)
        return at


def test_every_site_counts_by_the_size_of_its_hold_out() -> None:
    bench = Bench()
    bench.wake()
    bench.outbox.replied(bench.asks[ANNA].call, said(0.9, 300, chance=0.3), 1.0)
    assert bench.all.waiting_for == "1 sites that evaluate the result"
    bench.outbox.replied(bench.asks[BERT].call, SOON, 1.0)
    assert not bench.ended
    bench.wake()
    (again,) = asked(bench.outbox.take(), Notice)
    bench.outbox.replied(again.call, said(0.0, 100), 2.0)
    assert bench.ended == [2.0]
    metrics = dict(bench.all.combined()[0])
    assert metrics["accuracy"] == (0.5 * 100 + 0.9 * 300) / 500
    assert metrics["chance"] == (0.1 * 200 + 0.3 * 300) / 500
    assert (metrics["holdout"], metrics["sites"]) == (500, 3)


def test_an_older_version_and_a_silent_site_are_passed_over() -> None:
    bench = Bench()
    bench.outbox.replied(bench.asks[ANNA].call, NoticeReply(participates=True), 1.0)
    bench.outbox.replied(bench.asks[BERT].call, None, 1.0)
    at = 1.0
    for _ in range(SILENT_MAX - 1):
        while not (asks := asked(bench.outbox.take(), Notice)):
            at = bench.wake()
        bench.outbox.replied(asks[0].call, None, at)
    assert bench.ended
    assert dict(bench.all.combined()[0])["sites"] == 1


def test_who_evaluates_for_ever_is_waited_for_as_long_as_a_round() -> None:
    bench = Bench()
    bench.outbox.replied(bench.asks[ANNA].call, said(0.9, 300), 1.0)
    bench.outbox.replied(bench.asks[BERT].call, SOON, 1.0)
    while not bench.ended:
        at = bench.wake()
        for ask in asked(bench.outbox.take(), Notice):
            bench.outbox.replied(ask.call, SOON, at)
    assert bench.ended == [job().round_timeout_s]
    assert dict(bench.all.combined()[0])["sites"] == 2


def test_a_site_fetches_what_it_is_to_try_and_fetches_it_again_if_that_fails() -> None:
    around, its = Around(ANNA), new_outbox()
    own = Evaluator(JobEnv(job(), ME, its, around), lambda: (ANNA,))
    assert own.asked(digest("p3")) == SOON
    assert of(its.take(), FetchBlob) == [FetchBlob(digest("p3"), (ANNA,))]
    own.blob_missing(digest("p3"), 1.0)
    assert own.asked(digest("p3")) == SOON
    assert of(its.take(), FetchBlob)
    own.blob_arrived(digest("p3"), 2.0)
    assert of(its.take(), Evaluate) == [Evaluate(job(), digest("p3"))]
    own.evaluated(Evaluated(digest("p3"), (("accuracy", 1.0),)))
    assert own.asked(digest("p3")).metrics == (("accuracy", 1.0),)


def test_a_site_that_takes_no_part_says_why() -> None:
    around = Around(ANNA)
    around.refuses = "no data set 'mnist' here"
    own = Evaluator(JobEnv(job(), ME, new_outbox(), around), lambda: (ANNA,))
    assert own.asked(digest("p3")) == NoticeReply(participates=False, reason=around.refuses)


AGREES = NoticeReply(participates=True, verdict="agrees")
DIFFERS = NoticeReply(True, "accuracy 0.25 instead of 0.96" * 9, verdict="differs")
FAILED = NoticeReply(True, "no memory", verdict="failed")
OLDER = said(0.9, 300)


@pytest.mark.parametrize(
    ("replies", "why"),
    [
        ([AGREES, FAILED, SOON, OLDER], ""),
        ([OLDER], ""),
        ([AGREES, DIFFERS], "at 1 of 2 sites, the exported model gives accuracy 0.25 instead of 0.96"),
        ([OLDER, FAILED], "no site could evaluate the exported model: no memory"),
        ([SOON], "no site could evaluate the exported model: it took too long"),
    ],
)
def test_a_file_is_published_if_a_site_confirms_it_and_none_refutes_it(replies, why) -> None:
    findings, reason = judged(replies, Findings())
    assert reason.startswith(why)
    assert bool(reason) == bool(why)
    assert findings.checked_by == replies.count(AGREES)
    assert judged([AGREES], Findings(is_personal=True))[1] == PERSONAL
    assert len("no model was published: " + judged([DIFFERS] * 9999, Findings(is_personal=True))[1]) <= 400


def test_a_site_fetches_the_file_evaluates_few_and_forgets_them() -> None:
    around, its, model = Around(ANNA), new_outbox(), digest("onnx")
    around.held.add(digest("p3"))
    own = Evaluator(JobEnv(job(), ME, its, around), lambda: (ANNA,))
    assert own.asked(digest("p3"), model) == SOON
    assert of(its.take(), FetchBlob) == [FetchBlob(model, (ANNA,))]
    around.held.add(model)
    own.blob_arrived(model, 1.0)
    assert of(its.take(), Check) == [Check(job(), digest("p3"), model)]
    own.evaluated(Evaluated(digest("p3"), OLDER.metrics))
    assert own.asked(digest("p3"), model) == SOON
    own.evaluated(Checked(model, "agrees"))
    assert own.asked(digest("p3"), model) == AGREES
    verdicts = [own.asked(digest("p3"), digest(str(n))).verdict for n in range(MODELS_MAX)]
    assert verdicts == [""] * (MODELS_MAX - 1) + ["failed"]
    own.end()
    assert of(its.take(), ForgetBlob) == [ForgetBlob(model)]


def test_without_the_counts_of_an_older_site_there_are_only_means() -> None:
    counts = MetricCounts(100, 100.0, 0.0, (50, 50), (100, 0), (50, 0))
    found = []
    for other in (replace(said(0.5, 100), counts=counts), OLDER):
        bench = Bench()
        bench.own.evaluated(Evaluated(digest("p3"), said(0.5, 100).metrics, counts))
        bench.wake()
        bench.outbox.replied(bench.asks[ANNA].call, other, 1.0)
        metrics, findings = bench.all.combined()
        found.append((dict(metrics)["accuracy"], dict(metrics).get("recall"), findings.is_pooled))
    assert found == [(0.5, 0.0, True), (0.8, None, False)]


@pytest.mark.parametrize(
    ("wanted", "before", "fallback"),
    [
        ([], "", ""),
        (["outputs"], "", "outputs"),
        (["outputs", "tensors"], "", "tensors"),
        (["tensors"], "outputs", "tensors"),
        (["outputs"], "outputs", ""),
        (["outputs", ""], "", ""),
        (["of a later version"], "", ""),
    ],
)
def test_a_model_is_exported_again_only_with_fewer_names(wanted, before, fallback) -> None:
    replies = [NoticeReply(True, verdict="differs", fallback=reason) for reason in wanted]
    assert fallback_of([NoticeReply(True, verdict="agrees"), *replies], before) == fallback


def test_only_sites_that_have_checked_answers_on_their_rows_count_for_that() -> None:
    replies = [NoticeReply(True, verdict="agrees", rows=rows) for rows in ("", "generated", "held-out")]
    findings, why = judged(replies, Findings())
    assert (why, findings.checked_by, findings.rows, findings.answered_by) == ("", 3, "held-out", 1)
