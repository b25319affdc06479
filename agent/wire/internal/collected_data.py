"""What settings, jobs and trainers know of a data set that collects."""

from typing import Any

from agent.foundation.frozen_struct import Struct
from agent.wire.membership_records import Counter

LABELLED = "labelled"
"""The file or folder that jobs read, in the folder of a data set that collects."""
PICTURES_PERSONS = ".persons.json"
"""In that folder: the key of each picture's person, by the name of its file."""
TAUGHT_BYTES_MAX = 4 << 20
"""Of the alarms that one trainer gets, as JSON: about 400 of a model with 20 columns."""


class CollectionTerms(Struct):
    """What the operator allows one data set to keep; ``agent.config.sections.datasets`` explains the fields."""

    name: str
    model: str
    teacher: str = ""
    teacher_score: float = 0.5
    classes: tuple[str, ...] = ()
    label_column: str = ""
    samples_per_day: Counter = 200
    samples_max: Counter = 20_000
    disk_mib: Counter = 2048
    unlabelled_days: Counter = 30
    labelled_days: Counter = 365
    answer_field: str = ""
    feedback_days: float = 0.0
    silence: str = ""
    random_feedback: bool = False
    person: str = ""
    residency: tuple[str, ...] = ()
    train_on_samples: bool = True
    delete_waiting: bool = False


class TaughtAlarm(Struct):
    """Made-up readings with one symptom at which the served version alarms. Columns have the names that jobs see."""

    rows: list[dict[str, Any]]
    """Mild, strong and harmless ones take turns."""
    label_column: str
    """It has the served version's answer."""
    begins_above: dict[str, float]
    begins_below: dict[str, float]
    """For each column of the symptom, a value that is a little milder than in the mildest alarm."""
    state: int = 0
    """Numbers the states of the devices, such as running and idle."""
