"""LightGBM's file has lists of categories without their columns, and its models are pushed without rows."""

from collections import Counter

import lightgbm
import numpy as np
import pandas as pd
import pytest

from agent.client.category_columns import follow_category_types
from agent.features.tables.workers.decision import decide
from agent.features.tables.workers.options import TableOptions
from agent.features.tables.workers.sample_files import read_sample
from agent.foundation.errors import UsageError
from agent.logic.serving.named.model_names import names_of
from tests.served_tables import Served, push
from tests.unit.features.tables.workers.example_rows import LGB

pytestmark = pytest.mark.filterwarnings("ignore")

STARS = [1, 2, 3, 4, 5]
FIRST, SECOND = np.arange(300) % 5, np.arange(300) % 3
ORDERED = pd.DataFrame({"stars": pd.Categorical.from_codes(FIRST, STARS, ordered=True), "channel": SECOND})
PLAIN = pd.DataFrame({"stars": FIRST, "channel": pd.Categorical.from_codes(SECOND, STARS)})


def fit(rows, **options):
    return lightgbm.LGBMRegressor(**LGB).fit(rows, FIRST + 2 * (SECOND == 1), **options)


def ask_values(served, rows):
    return [answer["value"] for answer in served.ask(rows)]


def ask_as_client(served, rows):
    return ask_values(served, follow_category_types(rows, names_of(served.signature)))


@pytest.mark.parametrize("options", [{}, {"runtime": "library"}])
def test_two_tables_give_the_same_file_and_each_gets_its_own_answers(options):
    model = fit(ORDERED, categorical_feature=["channel"])
    assert model.booster_.model_to_string() == fit(PLAIN).booster_.model_to_string()
    served = push(model, **options)
    for rows in ORDERED, PLAIN:
        assert ask_as_client(served, rows) == pytest.approx(model.predict(rows), rel=1e-5)


def test_a_row_with_two_new_values_is_answered_although_it_fits_the_other_table():
    model = fit(PLAIN)
    new = pd.DataFrame({"stars": [5, 5, 4, 9, np.nan, 5], "channel": pd.Categorical([0, 1, 0, 0, 0, None])})
    assert ask_values(push(model), new) == pytest.approx(model.predict(new), rel=1e-5)


def test_new_values_are_answered_if_the_other_column_fits_the_list_worse():
    stores = np.arange(300) % 20
    model = fit(pd.DataFrame({"store": pd.Categorical(stores + 1), "children": SECOND}))
    new = pd.DataFrame({"store": pd.Categorical([21, 3]), "children": [3, 1]})
    assert ask_values(push(model), new) == pytest.approx(model.predict(new), rel=1e-5)


def test_rows_in_csv_leave_the_warning(tmp_path):
    ORDERED.to_csv(tmp_path / "rows.csv", index=False)
    model = fit(ORDERED, categorical_feature=["channel"])
    decision = decide(model, read_sample(tmp_path / "rows.csv", None), TableOptions())
    assert "WARNING: only 'channel' takes" in "\n".join(decision.report)


def draw_model(random):
    """Return a model and its rows: numbers, codes and categories, some ordered or with unused ones."""
    columns, marked, target = {}, [], 0
    kinds = random.permutation(["category", "category", "ordered", "codes", "count", "real"])[: random.integers(2, 6)]
    for at, kind in enumerate(kinds):
        name, used = f"{kind}{at}", random.integers(2, 6)
        codes = random.integers(used, size=300)
        target += random.normal(size=used)[codes]
        columns[name] = codes + random.random(300) if kind == "real" else codes
        if kind in ("category", "ordered"):
            numbers = np.arange(used + random.choice([0, 0, 1, 3]))
            lists = [numbers, numbers + 1, 10 * numbers + 10, (numbers + 1).astype(str), [f"word{n}" for n in numbers]]
            codes = np.where(random.random(300) < random.choice([0, 0.1]), -1, codes)
            columns[name] = pd.Categorical.from_codes(codes, lists[random.integers(5)], ordered=kind == "ordered")
        if kind in ("category", "codes"):
            marked.append(name)
    rows = pd.DataFrame(columns)
    return lightgbm.LGBMRegressor(**LGB).fit(rows, target, categorical_feature=marked), rows


def judge(served, model, rows):
    try:
        return "right" if np.allclose(ask_values(served, rows), model.predict(rows), 1e-5, 1e-5) else "wrong"
    except UsageError:
        return "refused"


def test_drawn_models_are_never_silently_wrong_and_nothing_is_refused_that_was_right():
    outcomes = Counter()
    for seed in range(200):
        model, rows = draw_model(np.random.default_rng(seed))
        try:
            former = Served(model, decide(model, None, TableOptions(is_as_of_0_5=True)))
        except UsageError:
            continue
        served = push(model)
        before, now = judge(former, model, rows), judge(served, model, rows)
        outcomes[before, now] += 1
        assert before != "right" or now == "right", seed
        assert now != "wrong" or "if another column has them" in repr(served.decision.report), seed
        if before != "refused":
            assert ask_as_client(served, rows) == pytest.approx(model.predict(rows), rel=1e-5, abs=1e-5), seed
    assert outcomes["right", "right"] > 20
    assert outcomes["wrong", "wrong"] > 2  # after the remark, and not through the client
