"""LightGBM's file has lists of categories without their columns, and its models are pushed without rows."""

from collections import Counter
from dataclasses import replace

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
from tests.served_tables import push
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


@pytest.mark.parametrize("options", [{}, {"runtime": "library"}])
def test_a_file_that_two_tables_give_is_refused_until_the_user_names_hers(options):
    model = fit(ORDERED, categorical_feature=["channel"])
    assert model.booster_.model_to_string() == fit(PLAIN).booster_.model_to_string()
    with pytest.raises(UsageError, match=r"which columns have its categories.*--categories"):
        push(model, **options)
    for rows, column in (ORDERED, "stars"), (PLAIN, "channel"):
        for settling in {"rows": rows}, {"categories": {column: STARS}}:
            assert ask_values(push(model, **options, **settling), rows) == pytest.approx(model.predict(rows), rel=1e-5)


def test_rows_in_csv_do_not_show_the_columns(tmp_path):
    ORDERED.to_csv(tmp_path / "rows.csv", index=False)
    model = fit(ORDERED, categorical_feature=["channel"])
    with pytest.raises(UsageError, match="which columns have its categories"):
        decide(model, read_sample(tmp_path / "rows.csv", None), TableOptions())


@pytest.mark.parametrize("runtime", ["onnx", "library"])
def test_the_client_corrects_a_stored_version_whose_push_chose_the_other_column(runtime):
    model = fit(PLAIN)
    served = push(model, categories={"channel": STARS}, runtime=runtime)
    names = names_of(served.signature)
    if runtime == "onnx":  # as release 0.6 wrote it
        names = replace(names, category_candidates=("stars", "channel"))
    for rows in ORDERED, PLAIN:
        assert ask_values(served, follow_category_types(rows, names)) == pytest.approx(model.predict(rows), rel=1e-5)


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


def test_drawn_models_are_right_or_refused():
    outcomes = Counter()
    for seed in range(200):
        model, rows = draw_model(np.random.default_rng(seed))
        try:
            served = push(model)
        except UsageError:
            continue
        outcomes[judge(served, model, rows)] += 1
    assert not outcomes["wrong"]
    assert outcomes["right"] > 20
