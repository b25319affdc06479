"""The ways in which a state file can be damaged."""

import pytest

each_damage = pytest.mark.parametrize("damage", ["empty", "cut", "zeros", "wrong type", "unreadable"])


def spoil(path, damage):
    content = path.read_bytes()
    path.unlink()
    if damage == "unreadable":
        path.symlink_to(path.name)  # a loop, because no mode stops root
    else:
        spoilt = {"empty": b"", "cut": content[:-1], "zeros": bytes(len(content)), "wrong type": b'""'}
        path.write_bytes(spoilt[damage])
