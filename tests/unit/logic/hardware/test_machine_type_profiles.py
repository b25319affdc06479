from dataclasses import fields
from pathlib import Path

import pytest

from agent.foundation.errors import ConfigError
from agent.logic.hardware.machine_type_profiles import MatchSection, parse_profile

HEAD = 'schema = 1\nname = "a"\ntitle = "A"\n'


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('schema = 2\nname = "generic"\ntitle = ""', "must be from 1 to 1"),
        ('name = "generic"\ntitle = ""', "has no schema"),
        (HEAD, "match is empty"),
        (HEAD + '[match]\npci_ids = ["10DE:27B8"]', "like '10de:27b8'"),
        (HEAD + "[match]\ngpus = 1", "did you mean 'gpus_min'"),
        (HEAD + '[match]\ngpus_min = 1\n[inference]\nproviders = ["cuda"]', "execution provider"),
        (HEAD + "[match]\ngpus_min = 1\n[inference]\nproviders = []", "name at least one"),
        (
            HEAD + "[match]\ngpus_min=1\n[thermal]\nzones=[]\nwarn_c=90\nthrottle_c=80\nstop_c=95",
            "warn_c < throttle_c < stop_c",
        ),
        (HEAD + "[match]\ngpus_min=1\n[baseline.bios]\nmin='1'", "baseline.bios has no fact"),
    ],
)
def test_a_wrong_profile_is_refused(text: str, expected: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_profile(text, "a.toml")
    assert expected in str(caught.value)


def test_the_manual_names_every_condition() -> None:
    manual = (Path(__file__).parents[4] / "docs/configuration.md").read_text()
    example = manual.partition("## Hardware profiles")[2]
    assert all(field.name in example for field in fields(MatchSection))
