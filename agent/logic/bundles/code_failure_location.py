"""The place where the code of a job or model has failed."""

from typing import Annotated

from agent.foundation.frozen_struct import Struct
from agent.wire.membership_records import Counter
from agent.wire.messagepack_codec import AtMost


class CodeFault(Struct):
    """Where a job's own code failed. Other sites see what ``agent.logic.training.code_report_filter`` lets through."""

    kind: Annotated[str, AtMost(80)]
    """The exception's type."""
    name: Annotated[str, AtMost(80)] = ""
    """The missing column, module or attribute."""
    file: Annotated[str, AtMost(200)] = ""
    """Path in the bundle."""
    line: Counter = 0
