"""Compares a converted model with its original on made-up rows, which it reads as a site reads a request."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import pandas as pd

from agent.features.tables.workers.columns import TableColumn, build_input, frame_of
from agent.features.tables.workers.graph import Scores, session_of
from agent.foundation.errors import UsageError
from agent.logic.serving.named.answers import DIGITS
from agent.logic.serving.named.model_names import ModelNames
from agent.logic.serving.named.rows import Row, RowReader
from agent.workers.runtime.unrounded_values import with_unrounded_values

ROWS, ROWS_MIN = 1000, 100
"""Rows that are made up, and how many of them the original must answer; it may refuse negative numbers, say."""
MISSING_SHARE: Final = 0.1
DIFFERENCE_MAX: Final = 1e-4
"""Of a probability, or relative to a value's size. XGBoost itself adds thousands of leaves in float32."""
CERTAIN, HALVINGS = 0.99, 20
"""The search for rows whose probabilities are all lower ends at a millionth of the distance between two rows."""
LANDMARK_MAX: Final = 1e30
"""Larger thresholds only separate missing values from all others."""
USUAL_SHARES: Final = (0.1, 0.9)
"""The quantiles between which values count as usual. Some made-up rows have zeros or negative numbers on purpose."""
TIME_MIN: Final = 1e9
"""Seconds since 1970 are above it. For smaller values, such as prices, the digits of float32 are enough."""
FLOAT64_ROUNDING: Final = 1e-12
"""What another order of the same operations may change, relative to a value's size."""
ODD_WORDS: Final = ("Größe", "CAFÉ", "cafe\u0301", "İ", "ΟΔΟΣ", "東京", "😀", "x", "it's", "a_1", "m²", "the")
GAPS: Final = (" ", " ", " ", "  ", ", ", "\n", "-", "\xa0", "")
WORDS_MAX: Final = 12
"""Longer made-up texts would mostly be clear cases."""


@dataclass(frozen=True, slots=True)
class Original:
    """The library's own model."""

    model: Any
    columns: Sequence[TableColumn]
    labels: Sequence[str] | None
    scores: Scores

    def answers(self, rows: Sequence[Sequence[Any]]) -> Any:
        """Return the values or probabilities of each row; a classifier without probabilities has 1 for its class."""
        if not self.scores.tensor:
            return np.eye(len(self.model.classes_))[self.classes(rows)]
        predict = self.scores.original or getattr(self.model, "predict_proba", self.model.predict)
        found = np.asarray(predict(frame_of(self.columns, rows, self.labels)), float).reshape(len(rows), -1)
        return np.hstack([1 - found, found]) if self.scores.is_classifier and found.shape[1] == 1 else found

    def classes(self, rows: Sequence[Sequence[Any]]) -> Any:
        """Return the number of each row's class."""
        if self.scores.original:
            return self.answers(rows).argmax(axis=1)
        if (found := self.model.predict(frame_of(self.columns, rows, self.labels))).size > len(rows):
            raise UsageError("classifiers with several labels for a row are not supported")
        return pd.Index(self.model.classes_).get_indexer(found.ravel())

    def accepts(self, rows: Sequence[Sequence[Any]]) -> list[bool]:
        """Say for each row whether it gets an answer that float32 can hold."""
        try:
            return [*map(bool, np.isfinite(self.answers(rows).astype(np.float32)).all(axis=1))] if rows else []
        except ValueError:
            half = len(rows) // 2
            return self.accepts(rows[:half]) + self.accepts(rows[half:]) if half else [False]


def compare(
    original: Original, content: bytes, names: ModelNames, random: np.random.Generator, *, checks_units: bool = True
) -> tuple[str, list[dict[str, Any]]]:
    """Return a line on how well the two agree, and the rows; raise ``UsageError`` if any row gets another answer."""
    reader = RowReader(names)
    rows = _make_up_rows(original, random)
    records = [_make_record(original.columns, row) for row in rows]
    theirs = original.answers(rows)
    outputs = outputs_of(content, names, [reader.read(record) for record in records])
    ours, our_classes = _read_answers(outputs, original.scores, width=theirs.shape[1])

    differences = _measure_differences(ours, theirs, original.scores)
    is_right = differences <= DIFFERENCE_MAX
    if original.scores.is_classifier:  # rounding may decide between classes that are equally probable
        every_row = np.arange(len(rows))
        of_our_class = theirs[every_row, our_classes]
        of_their_class = theirs[every_row, original.classes(rows)]
        is_right &= abs(of_our_class - of_their_class) <= DIFFERENCE_MAX
    else:
        _check_digits(ours, theirs, keeps_digits=names.keeps_digits, checks_units=checks_units)
    if not is_right.all():
        wrong = is_right.argmin()
        raise UsageError(
            f"it would predict {(~is_right).sum()} of {len(rows)} made-up rows differently from the original",
            why=f"it gives {ours[wrong][:5]} instead of {theirs[wrong][:5]} for {records[wrong]!s:.200}",
        )
    return f"it predicts {len(rows)} made-up rows as the original does, within {differences.max():.0e}", records


def _check_digits(ours: Any, theirs: Any, *, keeps_digits: bool, checks_units: bool) -> None:
    """Refuse values such as times, whose differences lie in the digits that float32 lacks."""
    declared = ours.dtype if keeps_digits else np.float32
    if not keeps_digits and ours.dtype == np.float32:  # older sites answer with these digits
        ours = np.char.mod(f"%.{DIGITS}g", ours).astype(np.float32)
    spread = np.ptp(theirs, axis=0)
    size, usual_max = np.quantile(abs(theirs), USUAL_SHARES, axis=0)
    error = abs(ours - theirs).max(axis=0)
    # An output of float64 may still have passed through float32.
    rounding = error if declared == np.float64 else abs(theirs.astype(declared) - theirs).max(axis=0)
    # Far from zero, as times are, an error can be a tiny share of the value and still be minutes.
    is_far_from_zero = size > np.maximum(usual_max - size, TIME_MIN)
    loses_units = checks_units & is_far_from_zero & (error >= np.maximum(1, FLOAT64_ROUNDING * size))
    if ((rounding > DIFFERENCE_MAX * spread) | loses_units)[spread > 0].any():
        raise UsageError("its predictions need more digits than float32 has")


def _make_up_rows(original: Original, random: np.random.Generator) -> list[Any]:
    """Return rows that the original answers; raise ``UsageError`` if there are too few."""
    category_counts = [len(column.categories) for column in original.columns]
    count = max(ROWS, *category_counts)
    cells_by_column = [_cells(column, count, random) for column in original.columns]
    rows = list(zip(*cells_by_column, strict=True))
    rows = [row for row, is_accepted in zip(rows, original.accepts(rows), strict=True) if is_accepted]
    if len(rows) < ROWS_MIN:
        raise UsageError("it cannot be compared", why=f"the original predicts only {len(rows)} of {count} made-up rows")
    if original.scores.is_classifier:
        rows += _close_calls(original, rows)
    return rows


def _make_record(columns: Sequence[TableColumn], row: Sequence[Any]) -> dict[str, Any]:
    """Return a row as a request has it."""
    record = {}
    for column, cell in zip(columns, row, strict=True):
        record[column.name] = None if pd.isna(cell) else cell
    return record


def _read_answers(outputs: Sequence[Any], scores: Scores, width: int) -> tuple[Any, Any]:
    """Return the converted model's outputs in the forms of ``Original.answers`` and ``Original.classes``."""
    if not scores.chosen:
        answers = outputs[0]
        return answers, answers.argmax(axis=1)
    classes, *probabilities = outputs
    if probabilities:
        return np.stack(probabilities, axis=1), classes
    return np.eye(width)[classes], classes


def _measure_differences(ours: Any, theirs: Any, scores: Scores) -> Any:
    """Return each row's largest difference: absolute for probabilities, and relative for values."""
    differences = abs(ours - theirs)
    if not scores.is_classifier:
        usual_size = np.median(abs(theirs), axis=0)
        differences /= abs(theirs) + usual_size + np.finfo(float).eps
    return differences.max(axis=1)


def outputs_of(content: bytes, names: ModelNames, rows: Sequence[Row]) -> list[Any]:
    """Run the converted model, on as many rows at once as a request may have."""
    inputs = {name: build_input(terms, rows) for name, terms in names.terms.items()}
    session = session_of(with_unrounded_values(content))
    batch_size = names.rows_max or len(rows)
    results = []
    for start in range(0, len(rows), batch_size):
        batch = {name: tensor[start : start + batch_size] for name, tensor in inputs.items()}
        results.append(session.run(None, batch))
    return [np.concatenate(parts) for parts in zip(*results, strict=True)]


def _text(words: Sequence[str], random: np.random.Generator) -> str:
    known = [words[at] for at in random.integers(len(words), size=random.integers(WORDS_MAX))]
    chosen = [random.choice([word, word, word.upper(), known[0], random.choice(ODD_WORDS)]) for word in known]
    return "".join(word + random.choice(GAPS) for word in chosen)


def _close_calls(original: Original, rows: Sequence[Any]) -> list[Any]:
    """Find rows between those of different classes, since a wrong formula also gives 0 and 1 for clear cases."""
    answers = original.answers(rows)
    found = list[Any]()
    classes = answers.argmax(axis=1)
    cells = np.array(rows, object)
    if (answers.max(axis=1) < CERTAIN).sum() >= ROWS_MIN or (classes == classes[0]).all():
        return []
    numbers = [column.is_number for column in original.columns]
    near, far = (np.resize(cells[(classes == classes[0]) == side], (ROWS_MIN, len(numbers))) for side in (True, False))
    for _ in range(HALVINGS):
        middle = near.copy()
        middle[:, numbers] = (near[:, numbers] + far[:, numbers]) / 2
        answers = original.answers(middle.tolist())
        found += middle[answers.max(axis=1) < CERTAIN].tolist()
        if len(found) >= ROWS_MIN:
            break
        is_near = answers.argmax(axis=1) == classes[0]
        near[is_near] = middle[is_near]
        far[~is_near] = middle[~is_near]
    return found


def _cells(column: TableColumn, count: int, random: np.random.Generator) -> list[Any]:
    """Return texts, every category, or numbers at, just beside and between the landmarks."""
    if column.words:
        return [_text(column.words, random) for _ in range(count)]
    if values := [*column.categories.values()]:
        return [values[at % len(values)] for at in random.permutation(count)]
    landmarks = np.array(column.landmarks)
    if not len(landmarks := landmarks[abs(landmarks) < LANDMARK_MAX]):
        landmarks = 10 ** random.uniform(-2, 3, count)
    at, other = random.choice(landmarks, (2, count))
    beside = [np.nextafter(near, end) for near in (at, at.astype(np.float32)) for end in (-np.inf, np.inf)]
    between = at + (other - at) * random.random(count)
    choices = np.array([at, at.astype(np.float32), *beside, at.round(), between, at * random.uniform(0, 2, count)])
    cells = choices[random.integers(len(choices), size=count), np.arange(count)]
    cells[random.integers(count, size=2)] *= (0, -1)
    cells[random.random(count) < MISSING_SHARE * column.may_be_missing] = np.nan
    return [*cells.tolist()]
