"""The notation of the sites' files travels through their reports into the model, and decides what requests mean."""

import json
from dataclasses import replace

import pytest

from agent.features.streams.logic.window_requests import bindings
from agent.foundation.errors import UsageError
from agent.logic.bundles.notation import Notation, parse_notation
from agent.logic.serving.example_requests import example_requests
from agent.logic.serving.named.input_conversion import read_question
from agent.logic.serving.named.model_names import Column, ModelNames
from agent.logic.training.data_report_filter import data_report
from agent.logic.training.egress_policy import GUARDED, EgressPolicy
from agent.logic.training.trainer_messages import LocalData, UseReply
from agent.wire.data_report import DataReport
from agent.wire.messagepack_codec import pack, unpack
from agent.workers.data.job_rows import JobRows
from agent.workers.data.local_data import read_local_data
from agent.workers.training.column_notations import add_notations
from tests.unit.logic.federation.federated_site import ANNA, BERT
from tests.unit.logic.federation.rounds.test_data_comparison import Rounds
from tests.unit.logic.serving.named.test_input_conversion import CURL, model

GERMAN = "x;y\n12.500;1\n1.250.000;2"
SMALL_GERMAN = "x;y\n1,5;1\n2;2"
ENGLISH = "x,y\n12.5,1\n3,2"
SWISS = ENGLISH.replace(",", ";")
WHOLE = "x;y\n1;1\n2;2"


@pytest.fixture
def report(tmp_path):
    def report_file(text, policy=GUARDED, decimal="", dates="", types=None):
        path = tmp_path / "table.csv"
        path.write_text(text)
        data = LocalData(str(path), notation=parse_notation(decimal, dates))
        table, _ = read_local_data(data, {}, types=types or {}, rows=JobRows(data))
        return unpack(DataReport, pack(data_report(table.infos, UseReply((0, 1), (0, 1)), None, policy)))

    return report_file


def train(*reports, column_type="number"):
    """Each site takes part in one round."""
    rounds = Rounds()
    columns = ()
    for site, report in zip((ANNA, BERT), reports, strict=False):
        assert rounds.offer(site, report) == {site}
        columns = rounds.commit().columns
    return model(add_notations(ModelNames((Column("x", column_type), Column("y", "number")), code="ab"), columns))


def ask(signature, body, content_type=CURL):
    try:
        return read_question(body.encode(), content_type, signature).rows[0]["x"]
    except UsageError as error:
        if "two meanings" not in error.what:
            raise
        return None


@pytest.mark.parametrize(
    ("files", "body", "value"),
    [
        ([GERMAN], "x;y\n12.500;1", 12500),
        ([GERMAN], "x\ty\n12.500\t1", 12500),
        ([GERMAN], "x;y\n12,500;1", 12.5),
        ([GERMAN], "x,y\n12.500,1", 12.5),
        ([GERMAN], "x;y\n12.500;1\n0.5;1", 12.5),
        ([GERMAN], "x;y\n12.500;0.5", None),
        ([GERMAN], 'x,y\n"12,500",1', None),
        ([GERMAN], "x=12.500&y=1", None),
        ([GERMAN], '{"x": 12.500, "y": 1}', 12.5),
        ([GERMAN.replace(";", ",")], "x,y\n12.500,1", None),
        ([SMALL_GERMAN], "x=12.500&y=1", 12.5),
        ([SMALL_GERMAN], "x;y\n12.500;1", None),
        ([ENGLISH], "x;y\n12.500;1", None),
        ([WHOLE], "x;y\n12.500;1", None),
        ([GERMAN], "x\ty\n50,000\t1", None),
        ([SWISS], "x;y\n12.500;1", 12.5),
        ([GERMAN, WHOLE], "x;y\n12.500;1", 12500),
        ([GERMAN, SWISS], "x;y\n12.500;1", None),
        ([GERMAN, SWISS], "x;y\n12.500;0,5", 12500),
        ([GERMAN, ENGLISH], "x,y\n12.500,1", 12.5),
        ([], "x;y\n12.500;1", None),
        ([], "x;y\n125.000;6\n850;1", None),
        ([], "x;y\n12.500;0.5", 12.5),
    ],
)
def test_a_request_is_read_like_the_training_data_or_refused(files, body, value, report):
    assert ask(train(*map(report, files)), body) == value


def test_the_clients_word_comes_before_the_training_data(report):
    assert ask(train(report(GERMAN)), "x=12.500&y=1", f"{CURL}; decimal=point") == 12.5


def test_a_model_remembers_the_order_of_day_and_month(report):
    signature = train(report("x,y\n1/13/1970,1\n1/2/1970,2"), column_type="date")
    assert ask(signature, "x,y\n1/2/1970,2") == 1
    assert ask(signature, "x,y\n1/2/1970,2", "text/csv; dates=dmy") == 31


LOCAL, IN_UTC, IN_VIENNA = (f"x,y\n1970-01-02T12:00{zone},1\n,2" for zone in ("", "Z", "+01:00"))
HOURS_OF_LOCAL, HOURS_OF_UTC, HOURS_OF_OFFSETS = [6, None, None], [6, 6, 5], [None, 6, 5]
HOURS_OF_UNKNOWN = [6, 6, None]


def ask_hours(signature):
    """Return the hour that the model gets for 06:00 without a zone, in UTC and with an offset; None if refused."""
    hours = []
    for zone in "", "Z", "+01:00":
        try:
            hours.append(round(24 * ask(signature, f'{{"x": "1970-01-01T06:00{zone}", "y": 1}}')))
        except UsageError as error:
            if "a zone" not in error.why:
                raise
            hours.append(None)
    return hours


@pytest.mark.parametrize("policy", [GUARDED, EgressPolicy(has_secure_sum=True)])
@pytest.mark.parametrize(
    ("files", "hours"),
    [
        ([LOCAL], HOURS_OF_LOCAL),
        (["x,y\n31-12-2024,1\n30-12-2024,2"], HOURS_OF_LOCAL),
        ([IN_UTC], HOURS_OF_UTC),
        ([IN_UTC.replace("Z", "+00:00")], HOURS_OF_UTC),
        ([IN_VIENNA], HOURS_OF_OFFSETS),
        ([IN_VIENNA.replace("+01:00", " -0500")], HOURS_OF_OFFSETS),
        ([IN_VIENNA, IN_UTC], HOURS_OF_OFFSETS),
        ([], HOURS_OF_UNKNOWN),
    ],
)
def test_a_time_is_never_shifted_against_the_training_data(files, hours, policy, report):
    reports = [report(text, policy, types={"x": "date"}) for text in files]
    assert ask_hours(train(*reports, column_type="date")) == hours


def test_a_stated_order_of_dates_does_not_hide_their_zones(report):
    assert ask_hours(train(report(IN_VIENNA, dates="dmy", types={"x": "date"}), column_type="date")) == HOURS_OF_OFFSETS


def test_a_job_with_noise_learns_no_zones_and_its_model_takes_no_offset(report):
    local, zoned = (report(text, EgressPolicy(has_noise=True), types={"x": "date"}) for text in (LOCAL, IN_VIENNA))
    assert local == zoned
    assert ask_hours(train(local, column_type="date")) == HOURS_OF_UNKNOWN


def test_a_stored_model_that_knows_no_zones_serves_clock_times_and_shifts_none():
    assert ask_hours(model(ModelNames((Column("x", "date"), Column("y", "number")), code="ab"))) == HOURS_OF_UNKNOWN


@pytest.mark.parametrize(("usual", "other"), [(IN_VIENNA, LOCAL), (LOCAL, IN_UTC)])
def test_a_site_does_not_count_if_only_its_times_have_or_lack_zones(usual, other, report):
    rounds = Rounds()
    rounds.offer(ANNA, report(usual, types={"x": "date"}))
    rounds.commit()
    rounds.offer(ANNA, report(usual, types={"x": "date"}))
    assert rounds.offer(BERT, report(other, types={"x": "date"})) == {ANNA}
    assert "a zone in column 'x'" in rounds.commit().warnings[0].text


def ask_three_ways(signature, cell):
    """Return what the model gets for a record, a list and CSV; None if it refuses to round."""
    row, found = {"x": cell, "y": 1}, []
    for body in json.dumps(row), json.dumps([row, row]), f"x,y\n{cell},1":
        try:
            found.append(ask(signature, body))
        except UsageError as error:
            if "would round" not in error.what:
                raise
            found.append(None)
    return found


@pytest.mark.parametrize("policy", [GUARDED, EgressPolicy(has_secure_sum=True), EgressPolicy(has_noise=True)])
@pytest.mark.parametrize(
    ("kind", "trained", "cell", "value"),
    [
        ("number", "5", 2**24 + 1, None),
        ("number", "5", -(2**24) - 1, None),
        ("number", "5", 2**60 + 1, None),
        ("number", "5", 2**24 + 2, 2**24 + 2),
        ("number", "5", 200_000.1, 200_000.1),
        ("date", "2024-12-30", "2024-12-31T23:59", None),
        ("date", "2024-12-30", "2024-12-31T12:00", 20088.5),
    ],
)
def test_a_request_is_not_rounded_for_a_column_without_a_type(kind, trained, cell, value, policy, report):
    signature = train(report(f"x,y\n{trained},1\n{trained},2", policy), column_type=kind)
    assert ask_three_ways(signature, cell) == [value] * 3


def test_a_job_that_names_float32_and_a_stored_model_accept_the_rounding(report):
    stored = model(ModelNames((Column("x", "number"), Column("y", "number")), code="ab"))
    for signature in stored, train(report(WHOLE, types={"X": "float32"})):
        assert ask_three_ways(signature, 2**24 + 1) == [2**24 + 1] * 3


def test_the_example_request_of_a_model_that_needs_offsets_is_answered(report):
    signature = train(report(IN_VIENNA, types={"x": "date"}), column_type="date")
    assert ask(signature, json.dumps(example_requests(signature)[0].fields)) == 20088


def test_an_older_site_may_have_had_another_notation(report):
    older = DataReport(tuple(replace(column, notation=0) for column in report(SWISS).columns))
    assert ask(train(older, report(GERMAN)), "x;y\n12.500;1") is None


@pytest.mark.parametrize("policy", [EgressPolicy(has_noise=True), EgressPolicy(has_secure_sum=True)])
def test_a_private_job_learns_only_the_notation_in_the_settings(policy, report):
    assert report(GERMAN, policy) == report(WHOLE, policy)
    assert report(GERMAN, policy, "comma") == report(WHOLE, policy, "comma")
    assert ask(train(report(SWISS, policy)), "x;y\n12.500;1") is None
    assert ask(train(report(GERMAN, policy)), "x;y\n12.500;1\n850;1") is None
    assert ask(train(report(GERMAN, policy, "comma")), "x;y\n12.500;1") == 12500


def test_a_sensors_text_is_not_read_against_the_training_data(report):
    for text, values in (GERMAN, [None, 12.5]), (SMALL_GERMAN, [12.5, 12.5]):
        binding, _ = bindings(train(report(text)), {"x", "y"}, ())
        assert [binding.converted("12.500"), binding.converted("12.5")] == values
        assert [*map(binding.converted, ("1958,45", "0,195", "ON", "n/a"))] == [1958.45, 0.195, 1, None]


def test_a_sensors_text_is_no_fraction_where_the_pushed_rows_had_thousands():
    names = ModelNames((Column("x", "number", notation=int(Notation.LARGE_INTEGERS)),), code="ab")
    (binding,) = bindings(model(names), {"x"}, ())
    assert [*map(binding.converted, ("167.732", "167732"))] == [None, 167732]


def test_a_single_sum_below_a_column_gets_no_answer():
    names = ModelNames((Column("x", "number"), Column("y", "number", may_be_missing=True)), code="ab")
    signature = model(names)
    rows = "x,y\n101,1\n202,2\n303,3\n"
    assert ask(signature, rows + "606,4") == ask(signature, rows + "607,") == 101
    with pytest.raises(UsageError, match="line 5 of the CSV has the sums"):
        ask(signature, rows + "606,")


def test_the_error_of_a_formula_is_no_unseen_category():
    columns = (Column("x", "class", classes=("a", "*"), is_exact=True), Column("y", "number"))
    with pytest.raises(UsageError, match="spreadsheet's error"):
        ask(model(ModelNames(columns, code="ab")), "x,y\n#REF!,1")
