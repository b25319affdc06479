"""What the text of a cell means; the same in a data set and in a request to the trained model."""

import re
import unicodedata
from collections.abc import Collection, Mapping, Sequence
from decimal import Decimal, InvalidOperation

MISSING = frozenset(("", "na", "n/a", "nan", "null", "none", "-", "--", "?", ".", r"\n", "#n/a", "#nv", "<na>"))
"""What programs and people write in a cell without a value, in lower case."""
TRUTH: Mapping[str, float] = dict.fromkeys(
    ("true", "wahr", "vrai", "verdadero", "verdadeiro", "vero", "waar"), 1.0
) | dict.fromkeys(("false", "falsch", "faux", "falso", "onwaar"), 0.0)
"""Spreadsheets write these words in the language of their user."""
OTHERS = "*"
END = "\0"
"""Joins the cells of a column, so that one call can check or convert them all."""
EXACT_MAX = 2**53
"""float64 holds every whole number below it."""
_DECIMAL_COMMA = re.compile(r"-?(?![1-9]\d{0,2},\d{3}$)\d+,\d+(?:[eE][-+]?\d+)?")
"""A number whose comma cannot separate thousands."""


def composed(cells: str) -> str:
    """Normalize text in the same way as the text in a table.

    macOS stores accents as separate characters, and web pages have no-break spaces.
    """
    return cells if cells.isascii() else unicodedata.normalize("NFC", cells).replace("\xa0", " ")


def plain(cells: str) -> str:
    """Normalize joined cells for parsing: lower case, and ordinary digits in place of full-width digits."""
    if not cells.isascii():
        # Unicode's compatibility forms leave minus sign and apostrophe as they are.
        cells = unicodedata.normalize("NFKC", cells).replace("\u2212", "-").replace("\u2019", "'")
    return cells.lower()


def trim_label(label: str) -> str:
    """Return a model's label as pushes of release 0.5 spelled it, and so as users' settings may have it."""
    return composed(label).strip()


def find_label(label: str, classes: Collection[str]) -> str | None:
    """Return a model's label as a setting's ``classes`` spell it; None if they lack it."""
    if label in classes:
        return label
    return trimmed if (trimmed := trim_label(label)) in classes else None


class ClassNumbers:
    """The declared classes of one column."""

    def __init__(self, names: Sequence[str]) -> None:
        """``names`` lists the classes in the order of their numbers; it is empty if the job declares no classes."""
        self._exact = {name.strip(): number for number, name in enumerate(names)}
        self._similar = {class_key(name): number for number, name in enumerate(names)}
        self._has_commas = any("," in name for name in names)
        if len(self._similar) < len(names):  # some differ in letter case only
            self._similar = {}

    def number(self, cell: str) -> int:
        """Return the number of the class in ``cell``; -1 if it is not declared.

        The class of missing values is ``""``, and that of all values that are not declared ``"*"``.
        """
        cell = cell.strip()
        if not self._has_commas and _DECIMAL_COMMA.fullmatch(cell):
            cell = cell.replace(",", ".")
        if (found := self._exact.get(cell, self._similar.get(class_key(cell), -1))) >= 0:
            return found
        others = self._exact.get(OTHERS, -1)
        return self._exact.get("", others) if cell.lower() in MISSING else others

    def is_for_others(self, number: int) -> bool:
        """Whether this is the class of all values that are not declared."""
        return number == self._exact.get(OTHERS)


def class_key(text: str) -> str | Decimal:
    """Return a key that is equal for all spellings of a class, such as 1, 1.0 and true.

    Programs pad months and folder names with zeros (``01``), but never pad a fraction. So ``038.9`` is a code, and
    differs from ``38.9``.
    """
    found = plain(text).strip()
    try:
        number = Decimal(TRUTH.get(found, found))
    except InvalidOperation:
        return found
    return number if number.is_finite() and not re.match(r"0\d+\.", found) else found
