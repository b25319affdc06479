"""The words with which sites tell what a trained model answers, and on which rows they have checked that."""

from typing import Annotated, Final

from agent.wire.messagepack_codec import AtMost

PREDICT: Final = "predict"
"""It takes rows, and gives what the job's function of this name returns."""
NAMES: Final = "names"
"""It takes rows, and gives classes or values by name."""
OUTPUTS: Final = "outputs"
"""It takes rows, and gives the model's outputs as they are."""
TENSORS: Final = "tensors"
"""It takes only tensors."""
FALLBACKS: Final = ("", OUTPUTS, TENSORS)
"""What a model without ``predict`` is limited to if its answers are not those of the evaluation; each allows less."""

HELD_OUT: Final = "held-out"
GENERATED: Final = "generated"

AnswerForm = Annotated[str, AtMost(16)]
"""One of the first four words; empty if it is not known, or the job has no code."""
CheckedRows = Annotated[str, AtMost(16)]
"""``HELD_OUT`` or ``GENERATED``; empty if no answers were checked."""
