"""The kinds of the fields that requests send to pipelines, and how answers become JSON or sound."""

import io
import wave
from base64 import b64encode
from collections.abc import Mapping
from typing import Any, Final, get_origin

import numpy as np
import torch
from PIL import Image

from agent.features.pipelines.workers.pipeline import check_choice, check_range
from agent.features.pipelines.workers.zero_shot import check_template, checked_labels
from agent.foundation.errors import UsageError
from agent.workers.image_decoding import plain
from agent.workers.runtime.code_values import write_value

TEXT_CHARS_MAX: Final = 200_000
"""As for converted models."""
ASPECT_MAX: Final = 200
"""Processors enlarge the shorter side of a picture, so a thin line could take gigabytes."""
WHOLE_RECORDING_S_MAX: Final = 120
"""The longest sound that a model hears at once. wav2vec2 takes 2 GB for it."""
_SHARES: Final = "threshold mask_threshold overlap_mask_area_threshold pred_iou_thresh stability_score_thresh top_p"
_RANGES: Final[dict[str, tuple[float, float]]] = {
    **dict.fromkeys(_SHARES.split(), (0.0, 1.0)),
    "temperature": (0.0, 2.0),
    "chunk_length_s": (1.0, WHOLE_RECORDING_S_MAX),
    "top_k": (1, 100_000),
    "stride": (0, 100_000),
    "max_new_tokens": (1, 32_768),
    "num_beams": (1, 16),
    "points_per_crop": (1, 64),
}
"""The upper ends bound a request's memory. The lower end has the type of the field."""
FIELDS: Final[dict[str, Any]] = {
    **dict.fromkeys(("image", "second_image"), Image.Image),
    **dict.fromkeys(("audio", "video"), bytes),
    **dict.fromkeys(("text", "text_pair", "question", "query", "state", "hypothesis_template"), str),
    **dict.fromkeys(("function_to_apply", "aggregation_strategy", "subtask", "language", "task"), str),
    **dict.fromkeys(("pool", "truncation", "multi_label", "do_sample", "return_full_text"), bool),
    **dict.fromkeys(("candidate_labels", "targets"), list[str] | str),
    **{name: type(least) for name, (least, _) in _RANGES.items()},
    "return_timestamps": bool | str,
    "ignore_labels": list[str],
    "word_boxes": list,
    "table": dict,
    "questions": dict,
}
"""The annotation of each field, as a Python model would have it."""


def checked(name: str, value: Any) -> Any:
    """Return a field's value for the pipeline; raises ``UsageError`` if it is of another kind, or too large."""
    kind = FIELDS[name]
    if kind == list[str] | str:
        return checked_labels(value, name)
    is_of_kind = isinstance(value, int | float if kind is float else list if get_origin(kind) is list else kind)
    if not is_of_kind:
        raise UsageError(f"{name} is not of the type {getattr(kind, '__name__', kind)}", why=f"given {value!r:.40}")
    if name in _RANGES:
        check_range(name, value, *_RANGES[name])
        return kind(value)
    if isinstance(value, Image.Image):
        if max(value.size) > ASPECT_MAX * min(value.size):
            raise UsageError(f"an image of {value.width} x {value.height} pixels is too narrow for this model")
        picture = plain(value)
        picture.info.clear()  # it is upright already, and transformers would turn it again
        return picture
    if isinstance(value, str) and len(value) > TEXT_CHARS_MAX:
        raise UsageError(f"{name} has more than {TEXT_CHARS_MAX} characters", mend="send it in parts")
    if name == "hypothesis_template":
        check_template(value)
    elif name == "function_to_apply":
        check_choice(name, value, ("softmax", "sigmoid", "none"))
    return value


def sample(name: str, mask: str) -> Any:
    """Return a decoded input with which a model is tried; ``mask``: a token that the text must have."""
    picture = Image.radial_gradient("L").convert("RGB")
    samples = {
        "image": picture,
        "second_image": picture,
        "video": np.asarray(picture),
        "audio": np.sin(np.arange(32_000, dtype=np.float32) / 8),
        "candidate_labels": ["a cat", "a dog"],
        "table": {"animal": ["cat", "dog"]},
        "questions": {"cat": {"type": "noul", "instructions": "Is it a cat?"}},
        "word_boxes": [["cat", [0, 0, 10, 10]]],
    }
    return samples.get(name, f"this is a {mask or 'cat'}.")


def as_json(value: Any) -> Any:
    """Return an answer with its pictures and masks as PNG in base64, as Hugging Face's own service sends them."""
    match value:
        case torch.Tensor():
            return as_json((value.float() if value.is_floating_point() else value).numpy(force=True))
        case np.ndarray(ndim=2) if value.dtype == bool:
            return as_json(Image.fromarray(value).convert("L"))
        case Image.Image():
            file = write_value("image", value)
            assert isinstance(file, bytes)
            return b64encode(file).decode()
        case Mapping():
            return {key: as_json(part) for key, part in value.items()}
        case list() | tuple() if value and not isinstance(value[0], float):  # long vectors need no copy
            return [*map(as_json, value)]
        case _:
            return value


def as_wav(sound: Mapping[str, Any]) -> bytes:
    """Return a WAV file with 16 bits for ``audio`` and its ``sampling_rate``."""
    channels = np.atleast_2d(sound["audio"])
    file = io.BytesIO()
    with wave.open(file, "wb") as written:
        written.setparams((len(channels), 2, sound["sampling_rate"], 0, "NONE", ""))
        written.writeframes((channels.T.clip(-1, 1) * 32767).round().astype("<i2").tobytes())
    return file.getvalue()
