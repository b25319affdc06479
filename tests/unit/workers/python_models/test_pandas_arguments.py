"""A parameter that is annotated with a type of pandas, from the body of a request to the function's result."""

import json

import pytest

from agent.foundation.errors import UsageError
from agent.logic.serving.plain_input_conversion import infer_request
from agent.logic.serving.request import parse_request
from tests.unit.workers.python_models.test_code_model import load  # noqa: F401 - a fixture

pytestmark = [pytest.mark.slow, pytest.mark.system]

HEAD = "import io\nimport pandas as pd\ndef helper(x): return pd.json_normalize(x)\n"
RECORDS = [{"id": "0042", "kg": 4.5, "n": 1, "ok": True}, {"id": "7", "kg": None, "n": 2**60 + 1, "ok": False}]


@pytest.fixture
def ask(load):  # noqa: F811
    def run(kind, code, given):
        model = load(f"{HEAD}def answer(rows: pd.{kind}):\n    {code}\n")
        is_csv = isinstance(given, str)
        sent = (given if is_csv else json.dumps(given)).encode()
        body, length = infer_request(sent, "text/csv" if is_csv else "application/json", model.signature)
        request = parse_request(body, length, model.signature)
        (found,) = model.answers(model.arguments(request, memoryview(body)))
        return json.loads(model.outputs(found, request.outputs)[0].item())

    return run


@pytest.mark.parametrize(
    "given",
    [
        RECORDS,
        {name: [row[name] for row in RECORDS] for name in RECORDS[0]},
        f"id,kg,n,ok\n0042,4.5,1,True\n7,,{2**60 + 1},False\n",
        f"\ufeffid;kg;n;ok\r\n0042;4,5;1;TRUE\r\n7;NA;{2**60 + 1};FALSE\r\n",
    ],
)
def test_records_columns_and_csv_give_the_same_frame(ask, given):
    found = ask("DataFrame | None", "return [rows, [kind.kind for kind in rows.dtypes]]", given)
    assert found == [RECORDS, ["O", "f", "i", "b"]]


def test_one_record_is_one_row_and_long_integers_keep_their_digits(ask):
    assert ask("DataFrame", "return rows.head()", RECORDS[0]) == RECORDS[:1]
    assert ask("DataFrame", "return rows.n", [{"n": 2**60 + 1}, {}]) == [2**60 + 1, None]


@pytest.mark.parametrize("given", [[1, 2], {"a": 1, "b": 2}, [{"v": 1}, {"v": 2}], {"v": [1, 2]}, "v\n1\n2\n"])
def test_a_series_comes_from_values_or_one_column(ask, given):
    assert ask("Series", "return rows * 2", given) == [2, 4]


@pytest.mark.parametrize(
    ("kind", "given"),
    [
        ("DataFrame", [[1, 2], [3, 4]]),
        ("DataFrame", {"a": {"0": 1}}),
        ("DataFrame", {"a": [1, 2], "b": 3}),
        ("DataFrame", {"a": [1, 2], "b": [3]}),
        ("DataFrame", {"columns": ["a"], "index": [0], "data": [[1]]}),
        ("DataFrame", "a;b\n1,234;x\n"),
        ("DataFrame", "a,a\n1,2\n"),
        ("DataFrame", "a,b1,2"),
        ("DataFrame", [{str(at): 1} for at in range(3000)]),
        ("Series", RECORDS),
    ],
)
def test_what_is_no_clear_table_is_the_clients_fault(ask, kind, given):
    with pytest.raises(UsageError, match="input 'rows'"):
        ask(kind, "return rows.shape", given)


@pytest.mark.parametrize(
    ("code", "given"),
    [
        ("rows = pd.DataFrame(rows)\n    return rows.head()", [{"a": 1}]),
        ("return pd.DataFrame(rows, columns=['a'])", [[1]]),
        ("return pd.DataFrame([rows])", {"a": 1}),
        ("return pd.DataFrame(**rows)", {"columns": ["a"], "data": [[1]]}),
        ("return pd.DataFrame(rows['data'])", {"data": [{"a": 1}]}),
        ("return pd.DataFrame.from_records(rows)", [{"a": 1}]),
        ("return pd.read_csv(io.StringIO(rows))", "a\n1\n"),
        ("return helper(rows)", [{"a": 1}]),
        ("return [{'a': row['a']} for row in rows]", [{"a": 1}]),
        ("data = rows\n    return helper(data)", [{"a": 1}]),
        ("return pd.DataFrame(rows + rows).head(1)", [{"a": 1}]),
        ("return [rows[-1]]", [{"a": 1}]),
        ("return [rows[0]]", [{"a": 1}]),
        ("return rows if rows else []", [{"a": 1}]),
        ("return [{'a': len(rows)}]", [[5, 6]]),
        ("return [{'a': rows['a']}]", {"a": 1}),
    ],
)
def test_code_that_was_written_for_json_keeps_working(ask, code, given):
    assert ask("DataFrame", code, given) == [{"a": 1}]


def test_code_that_only_passes_the_rows_on_gets_a_frame(ask):
    assert ask("DataFrame", "return pd.concat([rows, rows])", {"a": [1]}) == [{"a": 1}] * 2
    assert ask("DataFrame", "return pd.concat([rows, rows])", {"a": 1}) == [{"a": 1}] * 2
