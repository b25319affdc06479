"""Checks streams against their models for a command, which must not import numpy itself.

Standard input has a JSON list of the arguments of ``verdict``, and standard output gets the list of its results.
"""

import json
import sys
from contextlib import suppress

import numpy as np

from agent.features.streams.logic.model_fit import check_fit
from agent.features.streams.logic.model_requests import frame_request
from agent.features.streams.logic.window_requests import bindings
from agent.foundation.errors import UsageError
from agent.logic.serving.model_signature import signature_of_metadata
from agent.wire.documents.stream import Stream


def verdict(stream: Stream, metadata: str, *, has_frames: bool) -> dict[str, str]:
    """Return ``why`` and ``mend`` if the stream cannot work with the model, and otherwise a ``warning`` or none."""
    signature = signature_of_metadata(metadata)
    try:
        warning = check_fit(stream, signature)
        if has_frames or stream.events == "tracks":
            with suppress(ImportError):  # only the sites with cameras need Pillow
                frame_request(signature, np.zeros((8, 8, 3), np.uint8))
        elif stream.fields:
            bindings(signature, (), stream.fields)
    except UsageError as error:
        return {"why": ": ".join(filter(None, (error.what, error.why))), "mend": error.mend}
    return {"warning": warning}


def main() -> None:
    """Answer the command."""
    verdicts = []
    for fields, metadata, has_frames in json.load(sys.stdin):
        stream = Stream(**fields | {key: tuple(value) for key, value in fields.items() if isinstance(value, list)})
        verdicts.append(verdict(stream, metadata, has_frames=has_frames))
    json.dump(verdicts, sys.stdout)


if __name__ == "__main__":
    main()
