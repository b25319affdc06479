"""The tensors of every language model: a request and its answers, both JSON in a text."""

from collections.abc import Sequence

from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.language_tasks import GENERATE
from agent.logic.serving.model_signature import LANGUAGE, Signature, TensorSpec

REQUEST, RESPONSE = "request", "response"
UPSTREAM, SERVER_MODEL = "upstream", "server_model"
"""Keys of the notes that name the model server beside the site, and the model's name at that server."""
ENGINE = "engine"
"""Key of the note that names an engine on GPUs, which runs many requests at little cost for each."""
BEFORE_REQUEST = b'{"inputs":[{"name":"request","datatype":"BYTES","shape":[1],"data":['
AFTER_REQUEST = b"]}]}"
"""The body that the gateway makes of a request below ``/v1``, around its JSON as a string."""
SERVER_FIELDS, SERVER_RETRY_AFTER = "server_fields", "retry_after"
"""Keys of an error object: further fields of a model server's error, and the seconds of its ``Retry-After``."""
TAKES_BINARY = "atoll_takes_binary"
"""Key of a request whose gateway can pass on a binary answer. One of 0.5 would take that for JSON."""
BINARY = "binary"
"""The first key of such an answer, with its body in base64; ``headers`` follows."""
BINARY_HEADERS = ("content-type", "metadata")
"""The client gets no other header of the server, since any might tell where that is."""


def language_signature(name: str, version: str, notes: Sequence[tuple[str, str]], task: str = GENERATE) -> Signature:
    """Return what the model takes and gives; ``notes``: limits, for people; ``task``: what it does."""
    text = DATATYPES["BYTES"]
    kinds = (("inputs", f'{{"{REQUEST}":"json"}}'), ("outputs", f'{{"{RESPONSE}":"json"}}'))
    streams = [("streams", "true")] if task == GENERATE else []
    return Signature(
        name,
        version,
        (TensorSpec(REQUEST, text, (1,)),),
        (TensorSpec(RESPONSE, text, (1,)),),
        notes=(*kinds, ("tasks", f'["{task}"]'), *streams, *notes),
        platform=LANGUAGE,
    )
