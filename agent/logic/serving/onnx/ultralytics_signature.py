"""The second signature of a model that Ultralytics has exported: it takes a picture, and gives boxes or classes.

The model's metadata shows its tensors, which clients can send as to any ONNX model. A request with the input ``image``
is checked against this signature instead, which is that of transformers' pipelines.
"""

from dataclasses import replace
from typing import Final

import orjson

from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.input_file_type_detection import may_be_image
from agent.logic.serving.model_signature import PLATFORM, PYTHON, Signature, TensorSpec

PICTURE, THRESHOLD, ANSWER = (TensorSpec(name, DATATYPES["BYTES"], (1,)) for name in ("image", "threshold", "output"))
_KINDS: Final = {
    "inputs": {PICTURE.name: "image", THRESHOLD.name: "json"},
    "outputs": {ANSWER.name: "json"},
    "optional": [THRESHOLD.name],
}
_NOTES: Final = tuple((key, orjson.dumps(value).decode()) for key, value in _KINDS.items())


def picture_signature(signature: Signature) -> Signature | None:
    """Return the signature for pictures; None for other models."""
    notes = dict(signature.notes)
    is_exported = signature.platform == PLATFORM and notes.keys() >= {"task", "imgsz", "stride"}
    if not is_exported or [(spec.name, len(spec.shape)) for spec in signature.inputs] != [("images", 4)]:
        return None
    task = "image-classification" if notes["task"] == "classify" else "object-detection"
    inputs = (PICTURE, replace(THRESHOLD, is_optional=True))
    return replace(signature, inputs=inputs, outputs=(ANSWER,), notes=(*_NOTES, ("task", task)), platform=PYTHON)


def signature_for_body(signature: Signature, body: bytes, content_type: str) -> Signature:
    """Return the signature that a body at ``ask`` is meant for."""
    if (pictures := picture_signature(signature)) is None:
        return signature
    from agent.logic.serving.form_data import MULTIPART, read_multipart  # noqa: PLC0415 - 2 MiB in each worker

    if content_type.lower().startswith(MULTIPART):
        has_picture = any(
            field.name != "images" or may_be_image(field.content) for field in read_multipart(body, content_type)
        )
    else:
        has_picture = may_be_image(body) or b'"image"' in body
    return pictures if has_picture else signature
