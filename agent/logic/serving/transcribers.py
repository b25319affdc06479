"""Recognizes the signature of speech to text, whose requests may take long."""

from agent.logic.serving.model_signature import Signature
from agent.logic.serving.python_function_signature import kinds_of


def is_transcriber(signature: Signature) -> bool:
    """Whether a model is code that turns a sound file into a text, or into an object with one."""
    kinds = kinds_of(signature)
    outputs = [*kinds.outputs.values()]
    if dict(signature.notes).get("task", "").endswith("classification"):  # of recordings or videos
        return False
    return bool(audio_input(signature)) and outputs in (["text"], ["json"]) and not kinds.is_stream


def audio_input(signature: Signature) -> str:
    """Return the name of the only file that the model needs; empty if there is none."""
    kinds = kinds_of(signature)
    needed = [name for name in kinds.inputs if name not in kinds.optional]
    is_audio = len(needed) == 1 and kinds.inputs[needed[0]] in ("audio", "file")
    return needed[0] if is_audio else ""
