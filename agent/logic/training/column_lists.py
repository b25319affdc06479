"""A list of columns in a job file, in the settings of a data set, or in a request for statistics."""

import re
from typing import Annotated, Final

from agent.foundation.toml_reading import Each, LengthLimit, Matches
from agent.wire.statistics_messages import COLUMN_CHARS_MAX, DESCRIBED_COLUMNS_MAX

ALL: Final = "*"
IS_COLUMN_OR_STAR: Final = Matches(
    re.compile(rf".{{1,{COLUMN_CHARS_MAX}}}"), 'it must be the name of a column, or "*" for all'
)
Columns = Annotated[tuple[str, ...], LengthLimit(DESCRIBED_COLUMNS_MAX), Each(IS_COLUMN_OR_STAR)]
