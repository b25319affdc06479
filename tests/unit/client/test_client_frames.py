"""The DataFrames of the client."""

import pandas as pd
import pytest

from agent.client import frames
from agent.features.streams.cli.counts import count_rows
from agent.wire.answers.streams import CountPage


@pytest.mark.parametrize(
    ("classes", "first"), [(("1", "0"), 1), (("False", "True"), False), (("1", "many"), "1"), (("01", "02"), "01")]
)
def test_a_class_is_a_number_only_if_all_classes_are(classes, first):
    batch = frames.of_answers([{"class": classes[0], "probabilities": dict.fromkeys(classes, 0.5)}])
    answers = frames.answers([batch], ["a"])
    assert repr(answers["class"].to_dict()) == repr({"a": first})


@pytest.mark.parametrize("options", [{"range": {"HbA1c": (3, 10)}}, {"columns": pd.Index(["age", "HbA1c"])}])
def test_statistics_spell_columns_as_the_caller_does(options):
    described = frames.as_spelt(frames.statistics({"columns": {"age": {}, "hba1c": {}}, "rows": 9}), options)
    assert (described.index.tolist(), described.attrs) == (["age", "HbA1c"], {"rows": 9})


def test_totals_keep_the_repeated_hour_apart_and_leave_gaps_empty():
    line = {"stream": "visitors", "source": "door", "kind": "line", "name": "entrance", "blind_s": 0}
    rows = [line | {"start": f"2026-10-25T02:00:00+0{zone}:00", "in": count} for zone, count in ((2, 5), (1, None))]
    totals = frames.counts(count_rows([CountPage.read({"site": "lyon", "rows": rows, "withheld": []})], ["nice"]))
    assert totals["state"].tolist() == ["complete", "blind", "no answer"]
    assert totals["in"].isna().tolist() == [False, True, True]
    assert totals["hour"][:2].tolist() == [2, 2]
    assert totals["start"][1] - totals["start"][0] == pd.Timedelta(hours=1)
