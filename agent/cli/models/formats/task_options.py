"""The options that choose what a Hugging Face model is served for, which the download and several formats read."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskOptions:
    """For a pipeline, whether it is converted or run by transformers."""

    task: str | None = None
    defaults: str | None = None
