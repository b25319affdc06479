"""Errors that the readers of several formats raise; other sites hear only their ``summary``."""

from agent.foundation.errors import ConfigError
from agent.logic.training.code_report_filter import TOO_FEW_ROWS


class DatasetUnreadable(ConfigError):
    """A file of the dataset is missing, damaged or does not match the others."""

    summary = "the site's dataset cannot be read"


class SamplesUnfit(DatasetUnreadable):
    """A data set's samples are of another kind than its original data."""

    def __init__(self, original: str, samples: str) -> None:
        """The arguments name the two formats."""
        super().__init__(
            "cannot read the original data together with the samples",
            why=f"they are {original}, and the samples are {samples}",
            mend="both must be tables, images in a directory for each class, or images with boxes",
        )


class ImagesUnsuitable(ConfigError):
    """Images of this shape or depth cannot be used."""

    summary = "the recipe does not support images of the shape that the site has"


class HoldoutEmpty(ConfigError):
    """There are no rows to evaluate a model with."""

    summary = TOO_FEW_ROWS
