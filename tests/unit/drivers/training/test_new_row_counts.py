"""When a site reads its data for a standing job, and what it tells of them."""

import asyncio
from dataclasses import replace

import pytest

from agent.drivers.training.new_row_counts import EMPTY, NewRowCounts
from agent.logic.training.code_report_filter import BAD_ROW
from agent.logic.training.trainer_messages import AttemptFailed, LocalData
from agent.wire.catalog_documents import Privacy, Repeat
from tests.unit.logic.site.sites_of_one_cluster import a_job

JOB = replace(a_job("job", bytes(32)), repeat=Repeat(200, 0.0, 9))


def count(counts, data, rows=None, job=JOB):
    async def read():
        assert rows is not None, "the data must not be read"
        return rows

    return asyncio.run(counts.count(job, data, read))


def test_data_are_read_only_after_a_change_and_their_rows_start_one_cycle(tmp_path):
    counts, data = NewRowCounts(), LocalData(str(tmp_path), cycle=1)
    assert count(counts, data) == (0, EMPTY)
    (tmp_path / "a.txt").write_text("a")
    assert count(counts, data, 7) == count(counts, data) == (7, "")
    assert count(counts, replace(data, cycle=2)) == (0, "")
    (tmp_path / "a.txt").write_text("ab")
    assert count(counts, replace(data, cycle=2), 1) == (1, "")


@pytest.mark.parametrize(("rows", "told"), [(19, 0), (47, 40), (5000, 200)])
def test_a_floor_makes_the_count_coarse(rows, told):
    assert count(NewRowCounts(), LocalData(__file__, has_floor=True), rows) == (told, "")


def test_nothing_is_counted_for_a_job_that_hides_the_number_of_rows():
    job = replace(JOB, privacy=Privacy(epsilon=1.0, unit="shard"))
    assert count(NewRowCounts(), LocalData(__file__), job=job) == (0, "")


async def test_a_failed_count_is_repeated_at_the_next_poll_and_then_more_and_more_rarely():
    counts, read_at = NewRowCounts(), []

    async def read():
        read_at.append(poll)
        raise AttemptFailed("the trainer was killed")

    for poll in range(40):  # noqa: B007 - ``read`` uses it
        await counts.count(JOB, LocalData(__file__), read)
    assert read_at == [0, 1, 3, 7, 15, 25, 35]


async def test_a_bad_sample_keeps_the_site_out_and_only_its_operator_learns_the_request(tmp_path):
    async def read():
        raise AttemptFailed("cannot use labelled line 2", summary=BAD_ROW)

    (tmp_path / "labelled").write_text("{}\n{}\n")
    (tmp_path / "labelled.origins").write_text('"request a"\n"request b"\n')
    counts, data = NewRowCounts(), LocalData(__file__, cycle=1, samples=str(tmp_path / "labelled"))
    with pytest.raises(AttemptFailed):
        await counts.failed(JOB, data, read)
    assert await counts.count(JOB, data, read) == (0, BAD_ROW)
    assert counts.fault(JOB) == (BAD_ROW, "cannot use labelled line 2 (request b)")
