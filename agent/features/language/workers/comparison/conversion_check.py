"""Compares a converted model with its original. It loads only safetensors, and runs no code from the folder."""

import json
import sys

from agent.features.language.workers.comparison.conversion_findings import ComparisonRequest, NotCompared, Wrong


def verdict(order: ComparisonRequest) -> tuple[str, str]:
    """Return ``right``, ``wrong`` or ``unknown``, and a sentence for the user."""
    try:
        # Each takes seconds to import.
        if "atoll.language.encoder" in order.notes:
            from agent.features.language.workers.comparison.encoder_comparison import compare_encoder  # noqa: PLC0415

            return "right", compare_encoder(order)
        from agent.features.language.workers.comparison.decoder_comparison import compare_decoder  # noqa: PLC0415

        return "right", compare_decoder(order)
    except Wrong as error:
        return "wrong", str(error)
    except NotCompared as error:
        return "unknown", str(error)


def run() -> str:
    """Return the verdict on the ``ComparisonRequest`` on standard input, both in JSON; for ``confined_converter``."""
    return json.dumps(verdict(ComparisonRequest(**json.load(sys.stdin.buffer))))
