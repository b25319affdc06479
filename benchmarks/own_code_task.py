"""The task of ``bench_own_code``: breast-cancer data from scikit-learn at four sites, and its plain PyTorch version.

Model, training and metric are those of ``examples/breast_cancer/cancer.py`` in every framework.
"""

import csv
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

ROOT = Path(__file__).resolve().parents[1]
EXAMPLE = ROOT / "examples" / "breast_cancer"
sys.path.append(str(EXAMPLE))

from cancer import evaluate, load, model, train  # noqa: E402

ROWS = 234, 119, 51, 22
"""Patients of each site; the other 143 are held out."""
ROUNDS = 5


def write_sites(folder: Path) -> None:
    """Write ``site-0.csv`` to ``site-3.csv`` and ``held-out.csv``."""
    from sklearn.datasets import load_breast_cancer

    found = load_breast_cancer()
    order = torch.randperm(len(found.target), generator=torch.Generator().manual_seed(0)).tolist()
    for number, count in enumerate((*ROWS, len(order) - sum(ROWS))):
        name = f"site-{number}" if number < len(ROWS) else "held-out"
        with (folder / f"{name}.csv").open("w", newline="") as file:
            table = csv.writer(file)
            table.writerow([*found.feature_names, "diagnosis"])
            for row in (order.pop() for _ in range(count)):
                label = "benign" if found.target[row] else "malignant"
                table.writerow([*found.data[row], label])


def read(*paths: Path | str) -> Any:
    """Read files as a site of another framework has to: what ``train`` takes."""
    rows: list[list[str]] = []
    for path in paths:
        with Path(path).open(newline="") as file:
            names, *found = csv.reader(file)
        rows += found
    columns = dict(zip(names, zip(*rows, strict=True), strict=True))
    labels = torch.tensor([diagnosis == "malignant" for diagnosis in columns.pop("diagnosis")])
    numbers = {name: torch.tensor(list(map(float, columns[name]))) for name in sorted(columns)}
    return load({**numbers, "diagnosis": labels})


def auc(parameters: Any, path: Path | str) -> float:
    """The area under the ROC curve on the data of a file."""
    from sklearn.metrics import roc_auc_score

    network = model()
    network.load_state_dict(parameters)
    network.eval()
    with torch.no_grad():
        found = evaluate(network, read(path))
    return float(roc_auc_score(found["targets"], found["logits"]))


def pooled(folder: Path, seed: int) -> float:
    """The AUC after the same number of epochs on all sites' rows in one place."""
    torch.manual_seed(seed)
    network, data = model(), read(*(folder / f"site-{number}.csv" for number in range(len(ROWS))))
    for _ in range(ROUNDS):
        train(network, data)
    return auc(network.state_dict(), folder / "held-out.csv")


def lines(*paths: Path) -> int:
    """Lines that an author writes: neither empty nor a comment or description."""
    return sum(len(_code(path)) for path in paths)


def _code(path: Path) -> Sequence[str]:
    text = path.read_text()
    if text.startswith('"""'):
        text = text.split('"""', 2)[2]
    return [line for line in text.splitlines() if line.strip() and not line.strip().startswith("#")]
