"""The recipe `trees` at four uneven sites beside XGBoost on their pooled rows.

It runs in one process, from CSV files to the ONNX model.

The sites have 55, 28, 12 and 5 % of the rows, sorted by the first feature, so that their patients differ. Atoll has its
defaults: 48 trees of depth 5 from 50 sums, a rate of 0.2, and 64 bins. XGBoost 3.2 has the same trees, depth and rate,
and its own 256 bins. Each figure is the mean over five folds of cross-validation. The tables are real: deaths in the
study of serum free light chains (7,874 patients, with missing values and categories; from scikit-survival), breast
biopsies, the progression of diabetes, and wines (from scikit-learn).
"""

import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from report import Row, row
from sklearn import datasets
from sklearn.metrics import roc_auc_score
from sklearn.model_selection import KFold
from training_processes import FOLDER

from tests.unit.features.trees.workers.trees_bench import Sites, job_of, outputs_of, write_table

TITLE = "Boosted trees at four uneven sites, in one process"
PEERS = FOLDER / "xgboost"
PACKAGES = ("xgboost-cpu==3.2.0", "scikit-survival==0.28.0")
ENDS = (0.55, 0.83, 0.95)
"""Of the sites' shares of the rows."""
AUC_LOST_MAX = 0.005
FOLDS = 5
Table = tuple[str, np.ndarray, np.ndarray, Mapping[str, list[str]]]
"""Name, inputs, targets and classes; the columns are called 0, 1, ... and y."""


def rows(*, quick: bool) -> list[Row]:
    """Measure."""
    if not (PEERS / "xgboost").is_dir():
        pip = [sys.executable, "-m", "pip", "install", "-q", "--no-deps", "--target", str(PEERS)]
        subprocess.run([*pip, *PACKAGES], check=True)
    sys.path.append(str(PEERS))
    found = []
    for table in _tables():
        name, inputs, _, classes = table
        folds = [*KFold(FOLDS, shuffle=True, random_state=0).split(inputs)][: 1 if quick else FOLDS]
        ours, pooled, defaults, alone = np.mean([_scores(table, *fold) for fold in folds], 0).tolist()
        others = {"XGBoost": pooled, "its defaults": defaults, "at the smallest site": alone}
        metric = {0: "root mean squared error", 2: "AUC"}.get(len(classes.get("y", ())), "accuracy")
        goal = pooled - AUC_LOST_MAX if metric == "AUC" else None
        found.append(row(f"{name}: {metric}", ours, "", goal, is_least=True, others=others))
    return found


def _tables() -> Iterator[Table]:
    lines = (PEERS / "sksurv/datasets/data/flchain.arff").read_text().partition("@data")[2]
    numbers = {"F": 0, "M": 1, "no": 0, "yes": 1, "alive": 0, "dead": 1, "?": np.nan}
    # The days of follow-up and the cause of death would give the target away.
    cells = [line.split(",") for line in lines.strip().splitlines()]
    deaths = np.array([[float(numbers.get(cell, cell)) for cell in (*line[:8], line[9])] for line in cells])
    two = ["0", "1"]
    yield "deaths", deaths[:, :-1], deaths[:, -1].astype(int), {"1": two, "7": two, "y": two}
    yield "biopsies", *datasets.load_breast_cancer(return_X_y=True), {"y": two}
    yield "wines", *datasets.load_wine(return_X_y=True), {"y": [*two, "2"]}
    yield "diabetes", *datasets.load_diabetes(return_X_y=True), {}


def _scores(table: Table, trained: np.ndarray, new: np.ndarray) -> list[float]:
    """Of Atoll, and of XGBoost with its settings, with its own defaults, and at the smallest site."""
    import xgboost

    _, inputs, targets, classes = table
    order = trained[inputs[trained, 0].argsort(kind="stable")]
    parts = np.split(order, [int(end * len(order)) for end in ENDS])
    features = {f"c{at}": column for at, column in enumerate(inputs.T)}
    listed = {name if name == "y" else f"c{name}": some for name, some in classes.items()}
    job = job_of("y", [*features], classes=listed)
    with TemporaryDirectory() as scratch:
        folder = Path(scratch)
        files = [write_table(folder / f"{at}.csv", features | {"y": targets}, part) for at, part in enumerate(parts)]
        sites = Sites(job, files, folder)
        outputs = [outputs_of(sites.export(sites.train()), inputs[new])]
    count = len(classes.get("y", ()))
    task: dict[str, Any] = {"nthread": 1}
    if count:
        task |= {"objective": "binary:logistic"} if count == 2 else {"objective": "multi:softprob", "num_class": count}
    same = task | {"max_depth": job.trees.depth, "eta": job.learning_rate}
    for settings, trees, own in ((same, 48, trained), (task, 100, trained), (same, 48, parts[-1])):
        model = xgboost.train(settings, xgboost.DMatrix(inputs[own], targets[own]), trees)
        outputs.append(model.predict(xgboost.DMatrix(inputs[new]), output_margin=True))
    return [_score(output.reshape(len(new), -1), targets[new], count) for output in outputs]


def _score(outputs: np.ndarray, targets: np.ndarray, classes: int) -> float:
    if not classes:
        return float(np.sqrt(np.square(outputs[:, 0] - targets).mean()))
    if outputs.shape[1] == 1:
        return float(roc_auc_score(targets, outputs[:, 0]))
    return float((outputs.argmax(1) == targets).mean())
