"""Which answers mean that a device is well."""

import pytest

from agent.config.sections.datasets import DatasetSection
from agent.config.settings import SiteSettings
from agent.features.streams.daemon.normal_answers import normal_answers
from agent.features.streams.settings.sections import SourceSection
from agent.wire.documents.stream import Stream


@pytest.mark.parametrize(
    ("stated", "dataset", "normal"),
    [
        ((), {"silence": "ok"}, ("ok",)),
        (("ok", "idle"), {"silence": "ok"}, ("ok", "idle")),
        ((), {}, ()),
        ((), {"silence": "ok", "collect": "other"}, ()),
        ((), {"silence": "ok", "answer_field": "state"}, ()),
        ((), {"silence": "ok", "classes": ("hot", "ok")}, ("ok", "1")),
        ((), {"silence": "1", "classes": ("1", "0")}, ("1",)),
    ],
)
def test_the_source_says_it_or_else_the_data_set_of_the_streams_model(stated, dataset, normal):
    settings = SiteSettings(
        sources={"rooms": SourceSection(normal_answers=stated)},
        datasets={"d": DatasetSection(**{"collect": "m"} | dataset)},
    )
    assert normal_answers(settings, Stream("stream", "s", "rooms", "m:2"), "rooms") == normal
