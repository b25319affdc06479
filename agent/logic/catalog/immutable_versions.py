"""Ensures that the content of a model version never changes.

A site refuses an admin's document that would give a version other content. Two admins may still publish the
same version at two disconnected sites. Then all sites keep the content that was published first, and the other
admin has to use another version.
"""

import re
from collections.abc import Collection, Iterable, Mapping

from agent.foundation.errors import Refused
from agent.wire.catalog_documents import Body, ModelVersion

HAS_OTHER_BYTES = "is published already, with other bytes"
_LAST_NUMBER = re.compile(r"(\d+)(\D*)$")
_NAME_CHARS_MAX = 64


def rank(body: Body | None) -> tuple[int, int, bytes]:
    """Return the rank that decides before the stamp between two documents of one key; the larger wins.

    It depends on the document alone, so all sites agree. Documents of older commands have no time of
    publication: among them the newest wins, as before.
    """
    if not isinstance(body, ModelVersion) or not body.published_ms:
        return 0, 0, b""
    return 1, -body.published_ms, body.manifest + body.weights


def displaced(known: Body, arrived: Body, *, is_new: bool) -> str:
    """Return a warning for the operator if one of two documents of a version is lost, else an empty text.

    ``is_new``: the arrived document replaces the known one.
    """
    if not isinstance(known, ModelVersion) or not isinstance(arrived, ModelVersion):
        return ""
    if known.files == arrived.files:
        if is_new or not known.published_ms or arrived.published_ms:
            return ""
        return (
            f"{known.name}:{known.version} was changed by the command of an older release, which does"
            " not know when it was published: the change does not count; repeat it with a newer command"
        )
    kept, lost = (arrived, known) if is_new else (known, arrived)
    return (
        f"{kept.name}:{kept.version} was published twice with different bytes: every site serves"
        f" {_shown(kept)}, and not {_shown(lost)}; publish that one under another version"
    )


def _shown(version: ModelVersion) -> str:
    return " with ".join(digest.hex()[:12] for digest in version.files)


def next_free(version: str, taken: Collection[str]) -> str:
    """Return the next unpublished version after ``version``, by increasing its last number."""
    found = _LAST_NUMBER.search(version)
    stem, number, tail = (
        (f"{version}-", 1, "") if found is None else (version[: found.start()], int(found[1]), found[2])
    )
    width = len(found[1]) if found is not None else 1
    while True:
        number += 1
        following = f"{stem}{number:0{width}}{tail}"[-_NAME_CHARS_MAX:].lstrip("._-")
        if following not in taken:
            return following


def require_same_content(bodies: Iterable[Body], known: Mapping[tuple[str, str], ModelVersion]) -> None:
    """Check that no document changes the content of a known version.

    Raises:
        Refused: one does; the text names the next free version.
    """
    for body in bodies:
        if not isinstance(body, ModelVersion):
            continue
        present = known.get((body.name, body.version))
        if present is not None and present.files != body.files:
            raise content_differs(body.name, body.version, [v for n, v in known if n == body.name])
        if present is not None and present.base and body.base not in ("", present.base):  # 0.5 drops the field
            raise Refused(
                f"{body.name}:{body.version} is an adapter of {present.base}",
                why="the base of a version never changes",
                mend=f"push the adapter with --base {body.base}, which makes a new version",
            )


def content_differs(name: str, version: str, taken: Collection[str]) -> Refused:
    """Return the error for other content under a known version."""
    return Refused(
        f"{name}:{version} {HAS_OTHER_BYTES}",
        why="the content of a version never changes: sites and applications rely on it",
        mend=f"publish it under the next free version: --version {next_free(version, taken)}",
    )
