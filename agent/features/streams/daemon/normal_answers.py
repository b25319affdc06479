"""Finds the data set that keeps a stream's readings, and the answers that mean a device is well."""

from agent.config.settings import SiteSettings
from agent.features.streams.settings.sections import SourceSection
from agent.wire.documents.stream import Stream


def dataset_of(settings: SiteSettings, stream: Stream) -> str | None:
    """Return the data set that collects the stream's model. One in which readings wait for a log has the most."""
    names = [name for name, part in settings.datasets.items() if part.collect == stream.model.partition(":")[0]]
    return min(names, key=lambda name: (not settings.datasets[name].feedback_days, name), default=None)


def normal_answers(settings: SiteSettings, stream: Stream, source: str) -> tuple[str, ...]:
    """Return the source's ``normal_answers``, or else the data set's ``silence``; nothing if neither is set."""
    if stated := settings.get_tables(SourceSection)[source].normal_answers:
        return stated
    name = dataset_of(settings, stream)
    dataset = settings.datasets[name] if name else None
    if not (dataset and dataset.silence and dataset.answer_field == stream.answer_field):
        return ()
    # A model without names for its classes answers with their places in ``classes``.
    if dataset.silence in dataset.classes and not any(map(str.isdecimal, dataset.classes)):
        return dataset.silence, str(dataset.classes.index(dataset.silence))
    return (dataset.silence,)
