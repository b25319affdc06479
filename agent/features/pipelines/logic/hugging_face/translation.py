"""The result of translating a request."""

from collections.abc import Callable
from typing import Any

from agent.foundation.errors import AtollError
from agent.foundation.frozen_struct import Struct
from agent.logic.serving.json_with_nan import read_json, write_json
from agent.logic.serving.plain_output_conversion import JSON, Converted


class Translation(Struct):
    """A body for ``ask``, and how its answer gets the form that the client reads."""

    body: bytes
    convert: Callable[[Any], Any]
    """Takes and returns parsed JSON. For a stream, it returns the list of events for one piece."""
    content_type: str = JSON
    is_stream: bool = False

    def response(self, answer: Converted) -> Converted:
        """Convert the only answer. A file stays as it is."""
        if answer.content_type.startswith("text/"):
            return Converted(JSON, write_json(self._converted(answer.body.decode()), like=b""))
        if answer.content_type == JSON:
            return Converted(JSON, write_json(self._converted(read_json(answer.body)), like=answer.body))
        return answer

    def events(self, piece: bytes) -> bytes:
        """Convert a piece of a stream into server-sent events."""
        return b"".join(b"data: %b\n\n" % write_json(event, like=b"") for event in self._converted(read_json(piece)))

    def _converted(self, answer: Any) -> Any:
        try:
            return self.convert(answer)
        except (AttributeError, LookupError, TypeError, ValueError) as error:  # an upstream may write anything
            raise AtollError("the model's response cannot be read", why=type(error).__name__) from None
