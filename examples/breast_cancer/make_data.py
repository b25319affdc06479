"""Writes the breast-cancer data of Wisconsin, which scikit-learn ships, into the folder given.

patients.csv has all rows, patients-1.csv and patients-2.csv a half each.
"""

import csv
import sys
from pathlib import Path

try:
    from sklearn.datasets import load_breast_cancer
except ModuleNotFoundError as error:
    sys.exit(f"{error}: run `make install EXTRAS=examples`, and use .venv/bin/python")

found = load_breast_cancer()
names = [*found.feature_names, "diagnosis"]
labels = ["benign" if label else "malignant" for label in found.target]
rows = [[*row, label] for row, label in zip(found.data, labels, strict=True)]
for part, name in ((rows, "patients"), (rows[::2], "patients-1"), (rows[1::2], "patients-2")):
    with (Path(sys.argv[1]) / f"{name}.csv").open("w", newline="") as file:
        csv.writer(file).writerows([names, *part])
