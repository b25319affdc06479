import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Literal

import pytest

from agent.foundation.errors import ConfigError
from agent.foundation.toml_reading import (
    Between,
    Each,
    Keys,
    LengthLimit,
    Matches,
    Problem,
    keys_of,
    read_table,
    read_toml,
)

WORD = Matches(re.compile("[a-z]+"), "it must be lower-case letters")


@dataclass(frozen=True, slots=True)
class Inner:
    count: Annotated[int, Between(1, 9)]
    words: Annotated[tuple[str, ...], LengthLimit(2), Each(WORD)] = ()


@dataclass(frozen=True, slots=True)
class Outer:
    title: Annotated[str, LengthLimit(20)] = ""
    ratio: float = 0.5
    where: Path | None = None
    kind: Literal["a", "b"] = "a"
    word: Annotated[str, WORD] | None = None
    inner: Inner | None = None
    named: Annotated[Mapping[str, Inner], LengthLimit(2), Keys(WORD)] = field(default_factory=dict)


def read(text: str) -> Outer:
    return read_toml(Outer, text, "file.toml")


def refusal(text: str) -> str:
    with pytest.raises(ConfigError) as caught:
        read(text)
    return str(caught.value)


def test_every_supported_type_is_read() -> None:
    assert read(
        'title = "x"\nratio = 1\nwhere = "/a"\nkind = "b"\nword = "w"\n'
        '[inner]\ncount = 1\nwords = ["a"]\n[named.x]\ncount = 2\n'
    ) == Outer("x", 1.0, Path("/a"), "b", "w", Inner(1, ("a",)), {"x": Inner(2)})


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[inner]", "line 1: inner has no count; add it"),
        ("[inner]\ncount = 10", "line 2: inner.count is 10; it must be from 1 to 9"),
        ("[inner]\ncount = 1\nwords = ['a', 'B']", "element 2 is 'B'; it must be lower-case"),
        ("[inner]\ncount = 1\nwords = ['a', 'b', 'c']", "at most 2"),
        ("[inner]\ncuont = 1", "did you mean 'count'?"),
        ("inner = 1", "write [inner] and its keys below it"),
        ("[named.X]\ncount = 1", "named: the name is 'X'"),
        ("[named]\nx = 1", "write [named.x]"),
        ("[named.a]\ncount=1\n[named.b]\ncount=1\n[named.c]\ncount=1", "named has 3 elements"),
        (f"title = '{'x' * 21}'", "title has 21 characters; at most 20 are allowed"),
        ("word = 'W'", "word is 'W'; it must be lower-case letters"),
        ("zzz = 1", "known: title, ratio, where, kind, word, inner, named"),
    ],
)
def test_a_wrong_file_is_refused(text: str, expected: str) -> None:
    assert expected in refusal(text)


def test_problems_come_in_the_order_of_their_lines() -> None:
    told = refusal("[inner]\nwords = 1\nx = 1\n[named.a]\ny = 1\n")
    assert [int(line) for line in re.findall(r"line (\d+)", told)] == [1, 2, 3, 4, 5]


def test_a_check_of_the_whole_runs_only_on_values_that_are_right_alone() -> None:
    def never(_: Outer) -> list[Problem]:
        raise AssertionError

    with pytest.raises(ConfigError, match="must be a number"):
        read_toml(Outer, "ratio = 'x'", "file.toml", never)
    with pytest.raises(ConfigError, match="line 1: too much"):
        read_toml(Outer, "ratio = 2", "f", lambda _: [Problem(("ratio",), "too much")])


def test_keys_tell_whether_they_are_required() -> None:
    keys = keys_of(Inner)
    assert keys["count"].is_required
    assert not keys["words"].is_required


def test_a_file_nested_too_deep_is_refused() -> None:
    assert "not valid TOML" in refusal(f"title = {'[' * 5000}{']' * 5000}")


def test_a_table_that_was_pasted_a_second_time_is_told_where_to_go() -> None:
    told = refusal("[named.a]\n[inner]\n[named.a]\ncount = 1\n")
    assert "below line 3 under the first [named.a]" in told


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("count = 1", "unknown key 'count'; it belongs under [inner]"),
        ("words = []", "unknown key 'words'; it belongs under [inner]"),  # not: "word"
        ("[inner]\ncount = 1\nratio = 0.1", "'inner.ratio'; it belongs above the line [inner]"),
        ("[inner]\ncount = 1\ninner = 1", "'inner.inner'; known: count, words"),
    ],
)
def test_a_key_on_the_wrong_side_of_a_section_s_line_is_told_its_place(text: str, said: str) -> None:
    assert said in refusal(text)


@pytest.mark.parametrize("number", ["9" * 400, "9" * 5000, f"[0x{'f' * 4000}]"], ids=len)
def test_a_number_that_python_cannot_convert_or_print_is_refused(number):
    assert "hundreds of digits" in refusal(f"ratio = {number}")


def test_such_a_number_from_json_is_a_problem_of_its_key():
    _, (problem,) = read_table(keys_of(Outer), Outer, {"ratio": 10**400})
    assert problem.told.startswith("ratio has hundreds of digits")


def test_a_key_with_thousands_of_parts_is_refused():
    assert "nested too deep" in refusal(f"[kind{'.a' * 3000}]")
