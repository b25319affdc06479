"""One table of examples goes through data sets, requests, label files and device logs."""

from datetime import UTC, date, datetime, timedelta

import pytest

from agent.cli.shared.text_files import read_spreadsheet_text
from agent.features.learning.cli.device_log import DeviceLog, LogFormat
from agent.features.learning.cli.label_table import LabelTable
from agent.foundation.errors import AtollError
from agent.logic.bundles.notation import parse_notation
from agent.logic.serving.named.input_conversion import read_question
from agent.logic.serving.named.model_names import Column, ModelNames
from agent.logic.training.trainer_messages import LocalData
from agent.workers.data.local_data import read_local_data
from tests.unit.logic.serving.named.test_input_conversion import model

DEVICES = ("a", "b", "c")
DAYS = ("2024-01-02",) * 3
PLAIN = ("1.5", "20", "300")
ALL = "data_set request labels log"
NOONS = [datetime(2024, 1, 1, 12, tzinfo=UTC) + timedelta(days=day) for day in range(50)]


def write_table(labels=PLAIN, separator=";", days=DAYS):
    rows = [("device", "number", "start", "label"), *zip(DEVICES, "123", days, labels, strict=True)]
    return "".join(separator.join(row) + "\n" for row in rows)


def read_data_set(path, column="label", decimal=""):
    data = LocalData(str(path), notation=parse_notation(decimal))
    tables = read_local_data(data, {}, "number", types={"label": "float64"})
    return [value for table in tables for value in table[column].tolist()]


def read_request(path, column="label", decimal=""):
    columns = (Column("label", "number", may_be_missing=True), Column("start", "date"), Column("number", "number"))
    signature = model(ModelNames(columns, code="ab", unread=("device",)))
    return [row[column] for row in read_question(path.read_bytes(), f"text/csv; decimal={decimal}", signature).rows]


def read_labels(path, decimal=""):
    table = LabelTable(read_spreadsheet_text(path, 9999), path, "device", ["label"], [], decimal)
    labels = {row[0]: row[-1] for row in table.joined([[[device], 1, device, 0] for device in DEVICES], "value")}
    return [labels.get(device, float("nan")) for device in DEVICES]


def read_log(path, column="label", decimal=""):
    log = DeviceLog(
        read_spreadsheet_text(path, 9999), path, LogFormat(end="start", time_zone="UTC", decimal=decimal), 2e9
    )
    log.match_devices(DEVICES)
    readings = [(device, noon.timestamp(), "", device, noon) for device in DEVICES for noon in NOONS]
    rows = log.joined(readings, "value")
    return [label if column == "label" else noon.timestamp() // 86_400 for _, noon, _, label in rows]


READERS = {"data_set": read_data_set, "request": read_request, "labels": read_labels, "log": read_log}
TABLE = write_table()
VALUES = [1.5, 20, 300]
EXAMPLES = {
    # The file, its values, and the readers that refuse it.
    "commas": (write_table(separator=","), VALUES, ""),
    "bars and blanks": (write_table(separator=" | "), VALUES, ""),
    "UTF-16 with tabs": (write_table(separator="\t").encode("utf-16"), VALUES, ""),
    "code page": (f"Übersicht\n{TABLE}".encode("cp1252"), VALUES, ""),
    "title": (f"March, by device;;;\n\n{TABLE}", VALUES, ""),
    "Excel's hint": (f"sep=;\n{TABLE}", VALUES, ""),
    "trailing separators": (TABLE.replace("\n", ";\r\n"), VALUES, ""),
    "empty rows": (TABLE.replace("\nb", "\n  \nb") + ";;;\n", VALUES, ""),
    "names again": (TABLE.replace("\nb", "\ndevice;number;start;label\nb"), VALUES, ""),
    "totals": (TABLE + "Summe;;;321.5\n", VALUES, ""),
    "decimal commas": (write_table(["1,5", "2,125", "3"]), [1.5, 2.125, 3], ""),
    "German thousands": (write_table(["12.500", "1.250.000", "3"]), [12500, 1250000, 3], ""),
    "English thousands": (write_table(['"12,500"', '"1,200.5"', "3"], ","), [12500, 1200.5, 3], ""),
    "other thousands": (write_table(["12\xa0500", "1'200", "3"]), [12500, 1200, 3], ""),
    "signs and units": (write_table(["\u22121.5", "$20", "50 %"]), [-1.5, 20, 0.5], ""),
    "truths": (write_table(["WAHR", "false", "True"]), [1, 0, 1], ""),
    "another column decides": (write_table(["12.500", "2", "3"]).replace("a;1;", "a;0,5;"), [12500, 2, 3], ""),
    "missing": (write_table(["#N/A", "2", "<NA>"]), [float("nan"), 2, float("nan")], "log"),
    "three decimals beside commas": (write_table(["12.500", "2", "3"], ","), [12.5, 2, 3], "data_set"),
    "three decimals beside tabs": (write_table(["12.500", "2", "3"], "\t"), [12.5, 2, 3], "data_set"),
    "both marks": (write_table(["1,5", "2.5", "3"]), [1.5, 2.5, 3], "data_set"),
    "an open point": (write_table(["12.500", "2", "3"]), None, ALL),
    "an open comma": (write_table(["12,500", "2", "3"]), None, ALL),
    "an open point among both marks": (write_table(["12.500", "2,5", "3.5"]), None, ALL),
    "a word": (write_table(["12 kg", "2", "3"]), None, ALL),
    "two signs": (write_table(["-$-1", "2", "3"]), None, ALL),
    "an unquoted comma": (write_table(["1", "2", "3,5"], ","), None, ALL),
}


@pytest.mark.parametrize("reader", READERS)
@pytest.mark.parametrize("example", EXAMPLES)
def test_each_reader_gives_the_same_values_or_refuses(example, reader, tmp_path):
    content, values, refusing = EXAMPLES[example]
    path = tmp_path / "table.csv"
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    if reader in refusing.split():
        with pytest.raises(AtollError, match=r"(line|row) \d"):
            READERS[reader](path)
    else:
        assert READERS[reader](path) == pytest.approx(values, rel=0, nan_ok=True)


@pytest.mark.parametrize("read", READERS.values())
def test_the_user_can_name_the_decimal_mark(read, tmp_path):
    path = tmp_path / "table.csv"
    path.write_text(write_table(["12.500", "2", "3"]))
    assert read(path, decimal="point") == [12.5, 2, 3]
    assert read(path, decimal="comma") == [12500, 2, 3]
    path.write_text(TABLE)
    with pytest.raises(AtollError, match=r"'1\.5'"):
        read(path, decimal="comma")


@pytest.mark.parametrize("read", [read_data_set, read_request, read_log])
@pytest.mark.parametrize(
    ("days", "month", "day"),
    [
        (["01/02/2024", "13/02/2024"], 2, 1),
        (["01/02/2024", "2/13/2024"], 1, 2),
        (["1.2.2024", "2024/02/03"], 2, 1),
        (["Feb 1, 2024", "3 February 2024"], 2, 1),
        (["01/02/2024", "02/02/2024"], None, None),
        (["30.02.2024", "01.02.2024"], None, None),
    ],
)
def test_each_reader_of_dates_gives_the_same_day_or_refuses(read, days, month, day, tmp_path):
    path = tmp_path / "table.csv"
    path.write_text(write_table(days=[*days, "2024-01-05"]))
    if month:
        assert read(path, "start")[0] == (date(2024, month, day) - date(1970, 1, 1)).days
    else:
        with pytest.raises(AtollError, match=days[0]):
            read(path, "start")
