"""The file that ``atoll init`` and ``atoll join`` write: ``example.toml`` with the given keys set.

``example.toml`` has every key with its meaning and its default, or an example where it has none.
``agent.config.example`` generates it. A site that comes from ``atoll serve`` gets a short file instead.
"""

import re
import tomllib
from collections.abc import Mapping
from pathlib import Path

from agent.config.read import parse
from agent.config.settings import SiteSettings
from agent.foundation.errors import UsageError
from agent.foundation.toml_reading import keys_of
from agent.foundation.toml_writing import render_sections, toml_value

_EXAMPLE = Path(__file__).with_name("example.toml")
_SECTION = re.compile(r"#?\[(.+)\]")
_KEY = re.compile(r"#(\w+) = .*")
_POINTER = """\
# The settings of this site that differ from the defaults. `atoll reload` applies changes.
# docs/configuration.md lists all settings. The packages have it in /usr/share/doc/atoll, and `atoll ui` under Manual.

"""


def render(values: Mapping[str, object] | None = None) -> str:
    """The whole file with ``values`` (``"listen.http_port": 8100``) set.

    Args:
        values: dotted key to value; str, Path, int, float, bool, or a list of str.

    Raises:
        UsageError: a key that does not exist.
        ConfigError: a value that the key does not take.
    """
    given = dict(values or {})
    lines: list[str] = []
    section = ""
    for line in _read_example().splitlines():
        if heading := _SECTION.fullmatch(line):
            section = heading[1]
        key = _KEY.fullmatch(line)
        if key and (dotted := f"{section}.{key[1]}") in given:
            lines.append(f"{key[1]} = {toml_value(given.pop(dotted))}")
        else:
            lines.append(line)
    if given:
        raise UsageError(f"no such setting: {', '.join(sorted(given))}")
    text = "\n".join(lines) + "\n"
    parse(text, "the new configuration")
    return text


def render_differences(sections: Mapping[str, Mapping[str, object]]) -> str:
    """Return a short file with those of the settings that differ from the defaults.

    Raises:
        ConfigError: a key does not exist, or does not take its value.
    """
    defaults = SiteSettings()
    parse(render_sections(sections), "the new configuration")
    differing = {
        name: {key: value for key, value in section.items() if not _is_default(defaults, name, key, value)}
        for name, section in sections.items()
    }
    return _POINTER + render_sections({name: section for name, section in differing.items() if section})


def _is_default(defaults: SiteSettings, section: str, key: str, value: object) -> bool:
    default = getattr(getattr(defaults, section, None), key, None)
    return isinstance(default, bool | int | float | str | Path) and toml_value(default) == toml_value(value)


def _read_example() -> str:
    """Return ``example.toml`` without the sections of features that this program lacks."""
    kept = []
    for paragraph in _EXAMPLE.read_text("utf-8").split("\n\n"):
        headings = filter(None, map(_SECTION.fullmatch, paragraph.splitlines()))
        if all(heading[1].partition(".")[0] in keys_of(SiteSettings) for heading in headings):
            kept.append(paragraph)
    return "\n\n".join(kept)


def with_values(text: str, values: Mapping[str, object]) -> str | None:
    """An existing file with ``values`` added; all its lines stay.

    Returns:
        None if it has other values for these keys, or is written in a way that lines cannot be added to.
    """
    wanted = tomllib.loads(text)
    end = "\r\n" if "\r\n" in text else "\n"
    for dotted, value in values.items():
        section, key = dotted.split(".")
        line = f"{key} = {toml_value(value)}"
        present = wanted.setdefault(section, {}).get(key)
        wanted[section] |= tomllib.loads(line)
        if present == wanted[section][key]:
            continue
        # Below the example that explains the key, if the file has one.
        heading = rf"^[ \t]*\[[ \t]*{section}[ \t]*\].*\n"
        example = rf"(?:(?![ \t]*\[).*\n)*?#{key} = .*\n"
        if found := re.search(rf"{heading}(?:{example})?", text, re.MULTILINE):
            text = f"{text[: found.end()]}{line}{end}{text[found.end() :]}"
        else:
            text += f"{end}[{section}]{end}{line}{end}"
    try:
        return text if tomllib.loads(text) == wanted else None
    except tomllib.TOMLDecodeError:
        return None


def as_lines(values: Mapping[str, object]) -> list[str]:
    """``values`` for a person to add: ``[listen] http_port = 8100``."""
    return [f"[{key.replace('.', '] ')} = {toml_value(value)}" for key, value in values.items()]
