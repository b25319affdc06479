"""What a report about columns tells other sites, whatever the trainer answers."""

from agent.training.code_bundle import Words
from agent.training.column_kinds import NUMBERS, TEXT
from agent.training.data_report_filter import data_report
from agent.training.trainer_messages import UseReply
from agent.wire.data_report import COLUMNS_MAX, ColumnInfo, DataReport
from agent.wire.messagepack_codec import pack, unpack


def test_only_columns_that_exist_and_were_read_are_named() -> None:
    columns = [ColumnInfo(name, NUMBERS) for name in ("age", "bmi", "hiv")]
    report = data_report(columns, UseReply((1, 7, 0, 1), (0, 1, 2)), Words('table["Age"]'))
    assert report.columns == (
        ColumnInfo("bmi", NUMBERS),
        ColumnInfo("age", NUMBERS, "", is_named=True),
    )


def test_a_first_line_that_may_be_a_row_stays_at_the_site() -> None:
    columns = [ColumnInfo(name, TEXT) for name in ("anna müller", "text")]
    report = data_report(columns, UseReply((0, 1), (1,)), Words('table["text"]'))
    assert [one.name for one in report.columns] == ["number 1", "text"]


def test_a_wide_table_fits_into_a_message_and_all_its_columns_count() -> None:
    def report(last: str) -> DataReport:
        columns = [ColumnInfo(name, NUMBERS) for name in (*map(str, range(2 * COLUMNS_MAX)), last)]
        return data_report(columns, UseReply(tuple(range(len(columns))), ()), Words(""))

    assert unpack(DataReport, pack(report("age"))) == report("age") != report("years")
