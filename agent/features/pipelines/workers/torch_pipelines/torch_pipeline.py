"""Passes the fields of a request to a pipeline of transformers, whatever its task."""

import json
import threading
import time
import wave
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from inspect import Parameter, Signature
from typing import Any, Final

import numpy as np
import psutil
import torch
from transformers.pipelines.base import PipelineException

from agent.features.pipelines.logic.torch_tasks import TORCH_TASKS
from agent.features.pipelines.workers.pipeline import SETTINGS, Pipeline
from agent.features.pipelines.workers.torch_pipelines.fields import (
    FIELDS,
    WHOLE_RECORDING_S_MAX,
    as_json,
    as_wav,
    checked,
    sample,
)
from agent.foundation.errors import UsageError
from agent.foundation.memory_shortage import shortage_of
from agent.logic.serving.error_responses import MemoryShortage
from agent.workers.runtime.gpu_duties import DUTIES, lack_of_memory
from agent.workers.sandbox.library_errors import describe_error

CHUNK_S: Final = 30
"""Length of the parts in which a long recording is transcribed."""
CHECK_EVERY_S: Final = 0.5
"""A request that waits for the model finds out so often whether its client still waits."""
_MEDIA: Final = ("image", "second_image", "audio", "video", "text", "text_pair", "state")
_FOR_GENERATE: Final = ("do_sample", "temperature", "top_p", "num_beams")


class TorchPipeline(Pipeline):
    """A pipeline of transformers. It runs one request at a time, since tokenizers and models have state."""

    def __init__(self, task: str, pipeline: Any, defaults: Mapping[str, Any]) -> None:
        """``defaults``: values for the fields that a request leaves out; raises ``UsageError`` if they are wrong."""
        labels = [str(label) for _, label in sorted((pipeline.model.config.id2label or {}).items())]
        super().__init__({SETTINGS: json.dumps({"task": task, "labels": labels})}, [])
        self._task = TORCH_TASKS[task]
        self._pipeline = pipeline
        self._lock = threading.Lock()
        self._is_on_gpu = False
        self._inputs = self._task.inputs.split()
        self._fields = [*self._inputs, *self._task.options.split()]
        if unknown := defaults.keys() - self._fields[1:]:
            why = f"{task} has {', '.join(self._fields[1:]) or 'none'}"
            raise UsageError(f"--defaults names the unknown option {min(unknown)!r:.80}", why=why)
        self._defaults = {name: checked(name, value) for name, value in defaults.items()}
        self.lists = () if self._task.returns_sound else tuple(name for name in self._fields if name in _MEDIA)
        stacks = (module for module in pipeline.model.modules() if isinstance(module, torch.nn.ModuleList))
        for layer in (pipeline.model, *(layer for stack in stacks for layer in stack.children())):
            layer.register_forward_pre_hook(lambda *_: self.request.check())

    @property
    def declaration(self) -> Callable[..., Any]:
        """A function with the task's fields as its parameters."""
        parameters = [
            Parameter(name, Parameter.KEYWORD_ONLY, annotation=FIELDS[name])
            if name in self._inputs and name not in self._defaults
            else Parameter(name, Parameter.KEYWORD_ONLY, annotation=FIELDS[name] | None, default=None)
            for name in self._fields
        ]
        declared: Any = partial(self.answer)
        returned = wave.Wave_read if self._task.returns_sound else Any
        declared.__signature__ = Signature(parameters, return_annotation=returned)
        return declared  # type: ignore[no-any-return]

    def move_to(self, device: str, memory_bytes: int) -> str:
        """Move the model to a GPU, and try it there. If that fails, keep it on the CPU, and return why."""
        try:
            if memory_bytes:
                share = memory_bytes / torch.cuda.get_device_properties(device).total_memory
                torch.cuda.set_per_process_memory_fraction(min(share, 1.0), device)
            self._pipeline.device = self._pipeline.model.to(device).device
            self.try_sample()
        except RuntimeError as error:
            DUTIES.end_if_broken()
            DUTIES.used(self)  # the traceback still holds tensors
            self._pipeline.device = self._pipeline.model.to("cpu").device
            torch.cuda.empty_cache()
            return describe_error(error, is_on_gpu=True)
        self._is_on_gpu = True
        return ""

    def shrink(self) -> None:
        """As ``Shrinkable.shrink``."""
        with suppress(RuntimeError):
            torch.cuda.empty_cache()

    def try_sample(self) -> int:
        """Answer a made-up request, and return the microseconds that it took."""
        mask = self._pipeline.tokenizer.mask_token if "targets" in self._fields else ""
        fields = {name: sample(name, mask) for name in self._inputs} | self._defaults
        fields |= {name: 2 for name in ("max_new_tokens", "points_per_crop") if name in self._fields}
        if "video" in fields:
            fields["video"] = np.stack([fields["video"]] * self._pipeline.model.config.num_frames)
        begun = time.perf_counter()
        self._call_on_device(fields)
        return round((time.perf_counter() - begun) * 1e6)

    def answer(self, **given: Any) -> Any:
        """Return the pipeline's answer as JSON, or as a WAV file."""
        required = {*self._inputs} - self._defaults.keys()
        fields = self._defaults | {
            name: checked(name, value) for name, value in given.items() if value is not None or name in required
        }
        if given.get("top_k", 1) is None and "function_to_apply" in self._fields:  # null asks for all classes
            fields["top_k"] = len(self.settings["labels"])
        self._decode_files(fields)
        while not self._lock.acquire(timeout=CHECK_EVERY_S):
            self.request.check()
        try:
            self._check_length(fields)
            self._check_memory(fields)
            return self._call_on_device(fields)
        except (ValueError, PipelineException, RuntimeError) as error:
            if shortage_of(error):
                raise lack_of_memory(error) from None
            if isinstance(error, RuntimeError):
                raise
            raise UsageError("transformers refuses this input", why=f"{error!s:.300}") from None
        finally:
            self._lock.release()

    def answer_list(self, items: Iterable[dict[str, Any]]) -> list[Any]:
        """Like transformers, give each text of a list only its best class, unless ``top_k`` is set."""
        if self.settings["task"] != "text-classification" or "top_k" in self._defaults:
            return super().answer_list(items)
        texts = [*items]
        pairs = zip(texts, super().answer_list(texts), strict=True)
        return [answer if "top_k" in fields else answer[0] for fields, answer in pairs]

    def _decode_files(self, fields: dict[str, Any]) -> None:
        if "video" in fields:
            from agent.features.pipelines.workers.torch_pipelines.videos import read_video  # noqa: PLC0415 - not every site has FFmpeg

            fields["video"] = read_video(fields["video"], self._pipeline.model.config.num_frames, self.request.check)
        if "audio" in fields:
            from agent.features.pipelines.workers.recordings import read_recording  # noqa: PLC0415 - as above

            rate = (self._pipeline.feature_extractor or self._pipeline.processor.feature_extractor).sampling_rate
            samples = read_recording(fields["audio"], self.request.check, rate)
            fields["audio"] = np.pad(samples, (0, max(0, rate // 10 - len(samples))))  # convolutions need that much
            if len(samples) > WHOLE_RECORDING_S_MAX * rate:
                if "chunk_length_s" not in self._fields:
                    raise UsageError(f"the recording is longer than {WHOLE_RECORDING_S_MAX} s", mend="send it in parts")
                fields.setdefault("chunk_length_s", CHUNK_S)

    def _check_length(self, fields: Mapping[str, Any]) -> None:
        """Refuse a text that the model would fail on, or that the pipeline would cut unasked."""
        tokenizer = self._pipeline.tokenizer
        if tokenizer is None or fields.get("truncation") or "stride" in fields:
            return
        positions = getattr(self._pipeline.model.config.get_text_config(), "max_position_embeddings", None) or 0
        most = min(tokenizer.model_max_length, positions) if positions > 0 else tokenizer.model_max_length
        for text in filter(None, (fields.get("text"), *fields.get("candidate_labels", ()))):
            if (count := len(tokenizer.encode(text, fields.get("text_pair"), verbose=False))) > most:
                ways = "".join(f", or {name}" for name in ("truncation", "stride") if name in self._fields)
                raise UsageError(
                    f"a text has {count} tokens, and the model takes {most}", mend=f"send a shorter text{ways}"
                )

    def _check_memory(self, fields: Mapping[str, Any]) -> None:
        """Segmentation scores every class at every pixel, which takes 7 GB for 150 classes and a phone's photo."""
        if self.settings["task"] == "image-segmentation":
            needed = 4 * fields["image"].width * fields["image"].height * len(self.settings["labels"])
            if needed > psutil.virtual_memory().available:
                why = f"its masks need {needed >> 20} MiB"
                raise MemoryShortage(
                    "the image is too large for this site's free memory", why=why, mend="scale it down"
                )

    def _call_on_device(self, fields: dict[str, Any]) -> Any:
        if self._is_on_gpu:
            return DUTIES.run(self, lambda: self._call(dict(fields)))
        return self._call(fields)

    def _call(self, fields: dict[str, Any]) -> Any:
        media: dict[str, Any] = {name: fields.pop(name) for name in _MEDIA if name in fields}
        match self._task.form:
            case "chat":
                found = self._chat(media, fields)
            case "list":
                found = self._pipeline([*media.values()], **fields)
            case "object":
                media |= {name: fields.pop(name) for name in self._inputs if name in fields}
                found = self._pipeline(media, **fields)
                found = [found] if "text" in media and isinstance(found, dict) else found  # as for a bare text
            case _:
                found = self._pipeline(*media.values(), **fields)
        return as_wav(found) if self._task.returns_sound else as_json(found)

    def _chat(self, media: dict[str, Any], options: dict[str, Any]) -> Any:
        """Put the inputs into a message if the model has a template for that, since that adds the picture's tokens."""
        options["generate_kwargs"] = {name: options.pop(name) for name in _FOR_GENERATE if name in options}
        if not getattr(self._pipeline.processor, "chat_template", None):
            return self._pipeline(images=media.pop("image", None), **{"text": "", **media}, **options)
        message = {"role": "user", "content": [{"type": kind, kind: value} for kind, value in media.items()]}
        answers = self._pipeline(text=[message], **{"return_full_text": False, **options})
        return [answer | {"input_text": media.get("text", "")} for answer in answers]  # without the client's files
