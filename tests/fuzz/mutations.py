"""Mutations that keep an input's syntax. Most of libFuzzer's own end in the library that reads the syntax."""

import re

import msgpack

INTEGERS = (0, 1, -1, 2, 3, 255, 65_536, 2**31 - 1, -(2**31), 2**32, 2**63 - 1, -(2**63))
_VALUES = (*INTEGERS, 2**64 - 1, None, True, 0.5, 1e308, float("nan"), "", b"", "..", "/", "\0", "²", "a" * 300, [])
_NUMBERS = (*map(str, INTEGERS), "1e308", "1e999", "1e-320", "0.5", "9" * 20, "9" * 400, "9" * 5000, "0x" + "f" * 4000)
_WORDS = ("nan", "NaN", "inf", "null", "true", '""', "[]", "{}", "[[]]", '["a"]', "0001-01-01", "9999-12-31T23:59:59Z")
_NESTED = tuple("[" * depth + "]" * depth for depth in (40, 70, 300, 900, 1020, 3000))
_LETTERS = ("²", "٣", "İ", "\u2028", r"\u0000", r"\ud800", r"\n", "%", "[", "]", ":", "/", "..", "*", "@", "a" * 300)
_REPLACEMENTS = (
    (re.compile(rb"\b\d+(?:\.\d+)?"), _NUMBERS),
    (re.compile(rb"\d+"), ("0", "00", "13", "24", "32", "60", "9999", "²", "٣")),
    (re.compile(rb'(?<=[=:,] )(?:"[^"\n]*"(?!:)|[\w.+-]+)|\[[^][]*\]|\{[^{}]*\}'), _WORDS + _NESTED),
    (re.compile(rb'\b\w++(?=[^"\s]{0,80}"(?!:))'), _LETTERS),
    (re.compile(rb"\w+"), _NUMBERS + _WORDS + _LETTERS),
    (re.compile(rb".*\n|.+"), ()),
)
"""What replaces a number, a part of a date or an address, a value, a word in quotes, any word, and a line."""


def mutate_text(data, random):
    """Replace a word, a value or a line by an extreme value, or by another one of the input."""
    pattern, extremes = random.choice(_REPLACEMENTS)
    if not (found := list(pattern.finditer(data))):
        return data
    old, other = random.choice(found), random.choice(found)[0]
    new = random.choice((*map(str.encode, extremes), other, old[0] + other, b""))
    return data[: old.start()] + new + data[old.end() :]


def with_line_of(other, data, random):
    """Insert a line of another input, which combines keys that no seed has together."""
    lines = data.split(b"\n")
    lines.insert(random.randint(1, len(lines)), random.choice(other.split(b"\n")))
    return b"\n".join(lines)


def mutate_packed(data, random):
    """Replace, repeat or drop one value of a MessagePack array."""
    try:
        root = [msgpack.unpackb(data)]
        lists = [root]
        for sequence in lists:
            lists.extend(inner for inner in sequence if isinstance(inner, list))
        parent, at = random.choice([(sequence, at) for sequence in lists for at in range(len(sequence))])
        old = parent[at]
        if isinstance(old, str) and random.getrandbits(1):
            parent[at] = mutate_text(old.encode(), random).decode(errors="replace")
        elif isinstance(old, bytes) and random.getrandbits(1):
            parent[at] = mutate_packed(old, random)
        else:
            parent[at : at + 1] = random.choices(([random.choice(_VALUES)], [old, old], []), (6, 1, 1))[0]
        return b"".join(map(msgpack.packb, root))
    except (ValueError, TypeError, OverflowError):
        return data


def mutate_after_first_byte(data, random):
    """``mutate_packed`` for targets whose first byte chooses the parser."""
    return data[:1] + mutate_packed(data[1:], random)


def mutate_in_place(data, random):
    """Overwrite a number of a binary format with an extreme one, and move nothing."""
    new = random.choice(INTEGERS).to_bytes(8, "little", signed=True)[: random.choice((1, 2, 4, 8))]
    at = random.randrange(len(data) + 1)
    return data[:at] + new + data[at + len(new) :]


def mutate_tar(data, random):
    """Change a field of a header or the text in a block of a tar archive, and move nothing."""
    at = random.randrange(len(data) // 512 + 1) * 512
    if data[at + 257 : at + 262] == b"ustar":
        start, size = random.choice(((0, 100), (100, 8), (124, 12), (136, 12), (156, 1), (157, 100)))
        at += start
        new = random.choice((b"\xff" * size, b"\x80\x7f", b"7" * 11, bytes([random.choice(b"0123567LKSxg")])))
        if size == 100:
            new = mutate_text(data[at : at + size].rstrip(b"\0"), random)
    else:
        text = data[at : at + 512].rstrip(b"\0")
        size, new = len(text), mutate_text(text, random).ljust(len(text))
    return data[:at] + new[:size].ljust(size, b"\0") + data[at + size :]
