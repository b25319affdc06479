"""What a report about columns tells other sites, whatever the trainer answers."""

import pytest
import torch

from agent.logic.bundles.code_bundle import Words
from agent.logic.bundles.column_kinds import NUMBERS, TEXT, unused_rows_warning
from agent.logic.training.column_differences import difference
from agent.logic.training.data_report_filter import data_report
from agent.logic.training.egress_policy import PLAIN, EgressPolicy
from agent.logic.training.trainer_messages import UseReply
from agent.wire.data_report import COLUMNS_MAX, ColumnInfo, DataReport
from agent.wire.messagepack_codec import pack, unpack
from agent.workers.data.column_table import ColumnTable
from agent.workers.data.data_use import DataUse


def test_only_columns_that_exist_and_were_read_are_named() -> None:
    columns = [ColumnInfo(name, NUMBERS) for name in ("age", "bmi", "hiv")]
    report = data_report(columns, UseReply((1, 7, 0, 1), (0, 1, 2)), Words('table["Age"]'))
    assert report.columns == (ColumnInfo("bmi", NUMBERS), ColumnInfo("age", NUMBERS, "", is_named=True))


def test_a_first_line_that_may_be_a_row_stays_at_the_site() -> None:
    columns = [ColumnInfo(name, TEXT) for name in ("anna müller", "text")]
    report = data_report(columns, UseReply((0, 1), (1,)), Words('table["text"]'))
    assert [column.name for column in report.columns] == ["number 1", "text"]


def test_a_job_with_noise_gets_no_warning_that_one_cell_has_caused() -> None:
    columns, use = [ColumnInfo("code", NUMBERS, "codes")], UseReply((0,), (0,))
    reports = (data_report(columns, use, Words('"code"'), EgressPolicy(has_noise=flag)) for flag in (False, True))
    assert [report.columns[0].caveat for report in reports] == ["codes", ""]


def test_the_share_of_skipped_rows_leaves_only_without_privacy() -> None:
    table = ColumnTable({}, 1000, [])
    table.report_rows(skipped=1, cut=250)
    use = DataUse([table]).reply(has_gpu=False)
    told = unused_rows_warning(data_report([], use, Words(""), PLAIN))
    assert told.startswith("skips up to 1 % and cuts off the end of 25 % of the rows")
    assert data_report([], use, Words(""), EgressPolicy(has_privacy=True)) == DataReport(())


def test_a_wide_table_fits_into_a_message_and_all_its_columns_count() -> None:
    def report(last: str) -> DataReport:
        columns = [ColumnInfo(name, NUMBERS) for name in (*map(str, range(2 * COLUMNS_MAX)), last)]
        return data_report(columns, UseReply(tuple(range(len(columns))), ()), Words(""), PLAIN)

    assert unpack(DataReport, pack(report("age"))) == report("age") != report("years")


@pytest.mark.parametrize(
    ("source", "is_harmful"),
    [
        ('[one for name, one in table.items() if name in ("bmi", "sex", "ill")]', False),
        ('[dict(table)[name] for name in ("bmi", "sex", "ill")]', False),
        ('[one for name, one in table.items() if name != "ill"]', True),
        ('[one for name, one in table.items() if name not in ("sex", "ill")]', True),
        ('[table[name] / {"bmi": 9, "sex": 2, "ill": 1}.get(name, 1) for name in table]', True),
    ],
)
def test_a_renamed_column_of_a_copied_table_counts_unless_the_code_lists_other_features(
    source: str, *, is_harmful: bool
) -> None:
    def read(other: str) -> tuple[ColumnInfo, ...]:
        names = sorted(("bmi", "sex", "ill", other))
        infos = [ColumnInfo(name, NUMBERS) for name in names]
        table = ColumnTable(dict.fromkeys(names, torch.ones(1)), 1, infos)
        eval(source, {"table": table})
        return data_report(infos, DataUse([table]).reply(has_gpu=False), Words(source)).columns

    found = difference(read("years"), read("age"))
    assert "'years' where other sites read column 'age'" in found.text
    assert found.is_harmful == is_harmful
