"""A row's sample depends on that row alone, and no row decides whether ``load`` is refused."""

from pathlib import Path

import pytest
import torch
from PIL import Image

from agent.features.privacy.workers.training.row_samples import RowSamples
from agent.features.privacy.workers.training.synthetic_tables import made_up_tables
from agent.logic.bundles.code_bundle import Classes, CodeBundle, SourceFile
from agent.logic.training.code_report_filter import ACROSS_ROWS, KEEPS_ITERATOR, MORE_SAMPLES, ONE_ROW
from agent.logic.training.trainer_messages import AttemptFailed, LocalData
from agent.workers.data.column_table import ColumnTable
from agent.workers.data.data_use import read_for_job
from agent.workers.training.job_code import imported_anew

ROWS = 20
START = """
import itertools, torch
from torch.utils.data import TensorDataset
SEEN = []
def load(table):
    x, y = table["x"][:, None], table["y"].long()
"""
HARMLESS = {
    "plain": "return x, y",
    "filter": "return x[y == 0], y[y == 0]",
    "mean for rare cells": "return torch.where(x > 1e5, x.mean(), x), y",
    "largest so far": "SEEN.extend(x[x > 1e5].tolist()); return x + sum(SEEN), y",
    "fails for a row": "assert x.max() < 1e5; return x, y",
    "exits for a row": "x.max() < 1e5 or exit(); return x, y",
    "repeats a rare row": "n = 9 if x.max() > 1e5 else 1; return x.repeat(n, 1), y.repeat(n)",
    "changes its table": "x += 1; return x, y",
    "dataset": "SEEN.append(x); return TensorDataset(x + (SEEN[-2:][0] > 1e5).sum(), y)",
    "look-up": "return x + torch.tensor([[{'north': 1}[one]] for one in table['ward']]), y",
}
REFUSED = {
    "draws rows again": (
        "rows = torch.multinomial(1 / y.bincount()[y], len(y), True); return x[rows], y[rows]",
        ACROSS_ROWS,
    ),
    "as few of each class": (
        (
            "n = y.bincount(minlength=2).min(); rows = torch.cat([(y == c).nonzero()[:n, 0] for c in (0, 1)]); "
            "return x[rows], y[rows]"
        ),
        ACROSS_ROWS,
    ),
    "repeats a class": ("return x.repeat_interleave(1 + (y == 1), 0), y.repeat_interleave(1 + (y == 1))", MORE_SAMPLES),
    "squeezes": ("return x, y.squeeze()", ONE_ROW),
    "counts": ("return x, y\nNUMBERS = itertools.count()", KEEPS_ITERATOR),
}


def samples(folder: Path, source: str, first: float = 0.0) -> RowSamples:
    x = torch.cat([torch.tensor([first]), torch.arange(1.0, ROWS)])
    table = ColumnTable({"x": x, "y": torch.zeros(ROWS), "ward": ["north"] * ROWS}, ROWS)
    bundle = CodeBundle("main.py", (SourceFile("main.py", f"{START}    {source}".encode()),))
    load = imported_anew(bundle, folder).function("load")
    return RowSamples(load, table, made_up_tables(table, bundle))


@pytest.mark.parametrize("name", HARMLESS)
def test_an_outlier_changes_only_its_own_sample(tmp_path: Path, name: str) -> None:
    usual = [x.tolist() for x, _ in samples(tmp_path, HARMLESS[name]).of(range(ROWS))]
    other = samples(tmp_path, HARMLESS[name], first=1e6)
    assert other.trial is not None
    for _ in range(2):
        found = [x.tolist() for x, _ in other.of(range(ROWS))]
        assert len(found) <= len(usual) == ROWS
        assert found[1 - ROWS :] == usual[1:]
        assert all(len(sample) == 1 for sample in found)


@pytest.mark.parametrize("name", REFUSED)
def test_code_that_needs_other_rows_is_refused_although_these_have_one_class(tmp_path: Path, name: str) -> None:
    source, summary = REFUSED[name]
    with pytest.raises(AttemptFailed) as failed:
        samples(tmp_path, source)
    assert failed.value.summary == summary


def test_a_row_with_an_unlisted_class_has_no_sample_but_stays_in_the_size(tmp_path: Path) -> None:
    (path := tmp_path / "rows.csv").write_text("x,y\n" + "".join(f"{n},{'abc'[n % 3]}\n" for n in range(30)))
    source = SourceFile("main.py", f"{START}    {HARMLESS['plain']}".encode())
    bundle = CodeBundle("main.py", (source,), classes=(Classes("y", ("a", "b")),))
    load = imported_anew(bundle, tmp_path / "code").function("load")
    tables = read_for_job(LocalData(str(path)), bundle, is_recipe=False, is_lenient=True)
    made = [RowSamples(load, table) for table in tables]
    assert [some.count for some in made] == [27, 3]
    found = sorted((int(x), int(y)) for some in made for x, y in some.of(range(some.count)))
    assert found == [(n, n % 3) for n in range(30) if n % 3 < 2]
    backwards = tables[0].take(range(26, -1, -1))
    assert all(backwards["x"][row] % 3 < 2 for row in backwards.usable(range(27)))


def test_a_filter_may_draw_a_number_for_each_row(tmp_path: Path) -> None:
    made = samples(tmp_path, "kept = torch.rand(len(y)) < 0.5; return x[kept], y[kept]")
    assert 100 < len(made.of([*range(ROWS)] * 20)) < 300


@pytest.mark.parametrize(
    ("source", "error"), [("table['z']", KeyError), ("table['ward'].long()", AttributeError), ("z", NameError)]
)
def test_a_mistake_in_the_code_is_raised(tmp_path: Path, source: str, error: type) -> None:
    with pytest.raises(error):
        samples(tmp_path, source)


def test_a_trial_is_told_of_a_row_that_fails(tmp_path: Path) -> None:
    with pytest.raises(AssertionError):
        samples(tmp_path, HARMLESS["fails for a row"], first=1e6).of([0], is_strict=True)


@pytest.mark.parametrize("growth", [0, 1], ids=["one size", "many sizes"])
def test_images_of_a_folder_are_decoded_one_at_a_time(tmp_path: Path, growth: int) -> None:
    for number in range(ROWS):
        (folder := tmp_path / "ab"[number % 2]).mkdir(exist_ok=True)
        Image.new("RGB", (8 + growth * number, 6), (number, 0, 9)).save(folder / f"{number}.png")
    bundle = CodeBundle("main.py", (), classes=(Classes("label", ("a", "b")),))
    table, _ = read_for_job(LocalData(str(tmp_path)), bundle, is_recipe=False, is_lenient=True)

    def load(table: ColumnTable) -> object:
        return table.dataset(lambda image: image.resize((4, 4)))

    made = RowSamples(load, table, made_up_tables(table, bundle))
    found = made.of(range(table.count), is_strict=True)
    assert len(found) == table.count
    assert all(int(pixels[0, 0, 0, 0]) % 2 == int(label) for pixels, label in found)
    assert made.trial[0].shape == found[0][0].shape == (1, 3, 4, 4)
