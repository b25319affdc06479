"""The example file and the reference follow from the declarations, which must be complete."""

import re
from dataclasses import dataclass, make_dataclass
from pathlib import Path

import pytest

from agent.config.example import example, print_or_write
from agent.config.reference import reference
from agent.foundation.setting_declaration import ANY_ADMIN, FILE_ONLY, section, setting

ROOT = Path(__file__).parents[3]


@dataclass(frozen=True)
class Complete:
    """The fan.

    It cools."""

    speed: int = setting(3, ANY_ADMIN)
    """Turns
    a second."""
    device: Path | None = setting(None, FILE_ONLY, example="/dev/fan")
    """Its device."""


@dataclass(frozen=True)
class WithoutDelegation:
    """The fan."""

    speed: int = 3
    """Turns a second."""


@dataclass(frozen=True)
class WithoutText:
    """The fan."""

    speed: int = setting(3, ANY_ADMIN)


@dataclass(frozen=True)
class WithoutExample:
    """The fan."""

    device: Path | None = setting(None, FILE_ONLY)
    """Its device."""


@dataclass(frozen=True)
class CutOff:
    """The fan;"""


def example_with(part):
    return example(make_dataclass("Settings", [("fan", part, section(part))]))


def test_the_shipped_example_is_up_to_date():
    assert (ROOT / "agent/config/example.toml").read_text() == example(), (
        "run: python -m agent.config.example agent/config/example.toml"
    )


def test_a_section_appears_with_its_whole_texts_and_its_defaults_or_examples():
    assert example_with(Complete).endswith(
        '\n\n# The fan. It cools.\n[fan]\n# Turns a second.\n#speed = 3\n# Its device.\n#device = "/dev/fan"\n'
    )


@pytest.mark.parametrize(
    ("part", "message"),
    [
        (WithoutDelegation, "speed does not say who may set it"),
        (WithoutText, "speed needs a docstring"),
        (WithoutExample, "device has no default"),
        (CutOff, "whole sentences"),
    ],
)
def test_an_incomplete_declaration_is_refused(part, message):
    with pytest.raises(TypeError, match=message):
        example_with(part)


def test_the_reference_has_whole_sentences_and_only_bounds_that_can_be_reached():
    page = reference()
    assert set(re.findall(r"(?m)^## \[.*\n\n.*(.)$", page)) == {"."}
    assert not re.findall(r"\d+(?:,\d{3}){4}", page)
    assert "At least 1,048,576." in page
    assert "From 1 to 65,535." in page


def test_a_refused_field_leaves_the_generated_file_as_it_was(tmp_path, monkeypatch):
    file = tmp_path / "example.toml"
    monkeypatch.setattr("sys.argv", ["example", str(file)])
    print_or_write(example)
    with pytest.raises(TypeError):
        print_or_write(lambda: example(make_dataclass("Settings", [("fan", int, 1)])))
    assert file.read_text() == example()
