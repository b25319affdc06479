"""A small table with a known rule, and small models to fit to it."""

import numpy as np
import pandas as pd
from sklearn import preprocessing as pre
from sklearn.compose import make_column_transformer
from sklearn.pipeline import make_pipeline

random = np.random.default_rng(0)
NUMBERS = pd.DataFrame({"age": random.normal(50, 9, 200).round(1), "visits": random.poisson(1, 200)})
ROWS = NUMBERS.assign(city=random.choice(["Rome", "Oslo", "007"], 200))
AMOUNT = ROWS.age / 9 + 2 * ROWS.visits + 3 * (ROWS.city == "Rome")
GRADE = np.digitize(AMOUNT, [7, 10])
LGB = {"n_estimators": 5, "verbose": -1, "n_jobs": 1, "min_data_per_group": 2}
CAT = {"iterations": 5, "verbose": 0, "allow_writing_files": False, "thread_count": 1}


def encode(last):
    encoder = pre.OneHotEncoder(handle_unknown="ignore")
    return make_pipeline(make_column_transformer((encoder, ["city"]), remainder="passthrough"), last)
