"""Requests that wait at the same time share a run, and each gets its own outputs or error."""

import threading
from concurrent.futures import Future, ThreadPoolExecutor

import numpy as np

from agent.features.pipelines.workers.text_batches import BATCH_TOKENS, RUNS_MAX, TextBatches, token_count
from agent.foundation.errors import UsageError

WRONG = 13


def queued(*requests: list[int]) -> tuple[list[Future], list[list[int]]]:
    """Send texts of these lengths while all runs are taken; return the answers and the runs that followed."""
    go, runs = threading.Event(), []

    def run(texts: list) -> list:
        runs.append(lengths := [*map(token_count, texts)])
        go.wait()
        if WRONG in lengths:
            raise UsageError("wrong")
        return lengths

    batches, answers = TextBatches(run), []
    start_next, arrived = batches._start_next, threading.Semaphore(0)
    batches._start_next = lambda: (start_next(), arrived.release())
    with ThreadPoolExecutor(RUNS_MAX + len(requests)) as threads:
        try:
            for lengths in (*[[1]] * RUNS_MAX, *requests):
                answers.append(
                    threads.submit(batches.run, [{"input_ids": np.zeros((1, length))} for length in lengths])
                )
                arrived.acquire()
        finally:
            go.set()
    return answers[RUNS_MAX:], sorted(runs)[RUNS_MAX:]


def test_waiting_requests_share_a_run_until_it_is_full() -> None:
    requests = [2, 3], [4], [BATCH_TOKENS], [5], [6]
    answers, runs = queued(*requests)
    assert [answer.result() for answer in answers] == [*requests]
    assert runs == [[2, 3, 4, BATCH_TOKENS], [5, 6]]


def test_only_the_request_at_fault_fails() -> None:
    (first, wrong, last), runs = queued([2], [WRONG], [3])
    assert (first.result(), str(wrong.exception()), last.result()) == ([2], "wrong", [3])
    assert [2, WRONG, 3] in runs
