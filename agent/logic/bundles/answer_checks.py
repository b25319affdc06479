"""The terms with which sites report the form of a trained model's answers, and the rows used to check them."""

from collections.abc import Sequence
from typing import Annotated, Final

from agent.wire.messagepack_codec import AtMost

PREDICT: Final = "predict"
"""The model takes rows, and returns what the job's function ``predict`` returns."""
NAMES: Final = "names"
"""The model takes rows, and returns classes or values by name."""
OUTPUTS: Final = "outputs"
"""The model takes rows, and returns its outputs unchanged."""
TENSORS: Final = "tensors"
"""The model takes only tensors."""
FALLBACKS: Final = ("", OUTPUTS, TENSORS)
"""The forms to which a model without ``predict`` falls back if its answers differ from the evaluation's. Each form
allows less than the one before.
"""

HELD_OUT: Final = "held-out"
SOME_HELD_OUT: Final = "some held-out"
"""The other held-out rows are refused as requests, usually for an empty cell."""
GENERATED: Final = "generated"

CONSTANT: Final = "constant"
"""The model's outputs are exactly the same for generated inputs of every size."""
FAINT: Final = "faint"
"""They move far less than before training. That is also so in a model that has learned to take very large inputs."""

Reaction = Annotated[str, AtMost(16)]
"""``CONSTANT`` or ``FAINT``; empty if the model reacts to its input, or if that is unknown."""
AnswerForm = Annotated[str, AtMost(16)]
"""``PREDICT``, ``NAMES``, ``OUTPUTS`` or ``TENSORS``; empty if the form is unknown, or the job has no code."""
CheckedRows = Annotated[str, AtMost(16)]
"""``HELD_OUT``, ``SOME_HELD_OUT`` or ``GENERATED``; empty if no answers were checked."""


def checked_together(by_site: Sequence[str], otherwise: str = "") -> tuple[str, int]:
    """Return the ``CheckedRows`` of several sites together, and the number of sites that have checked those."""
    rows = next((kind for kind in (SOME_HELD_OUT, HELD_OUT, GENERATED) if kind in by_site), otherwise)
    return rows, sum(kind in (rows, HELD_OUT) for kind in by_site if kind)
