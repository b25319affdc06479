"""What the user says about a model of tables."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class TableOptions:
    """The options of ``atoll model push`` with the same names."""

    columns: Sequence[str] = ()
    classes: Sequence[str] = ()
    categories: Mapping[str, Sequence[str]] = field(default_factory=dict)
    target: str = ""
    types: Sequence[str] = ()
    missing: float | None = None
    runtime: str = ""
    is_as_of_0_5: bool = False
    """No option of the command. It gives the files of release 0.5, to recognize a version that was pushed with it."""

    @property
    def missing_number(self) -> float | None:
        """``missing``, unless it only confirms that NaN alone is missing."""
        return None if self.missing is None or math.isnan(self.missing) else self.missing
