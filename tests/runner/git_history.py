"""What git knows of the checkout. A copy without history has no commit and no changes."""

import os
import subprocess
from pathlib import Path

from tests.debian_programs import LAUNCHERS

RECENT_S = 24 * 3600
"""A fresh clone does not show where a submission begins, so the commits of its last day count as the change."""


def describe_commit(root: Path) -> str:
    commit = _ask_git(root, "rev-parse", "--short=8", "HEAD")
    if not commit:
        return "an unknown commit"
    if _ask_git(root, "status", "--porcelain"):
        return f"{commit} with changes"
    return commit


def list_changed_paths(root: Path, base: str = "") -> set[str]:
    """Return the paths that differ from the commit ``base``, or else those of the recent commits and the work tree."""
    if base and not _ask_git(root, "rev-parse", "--verify", f"{base}^{{commit}}"):
        raise SystemExit(f"git knows no commit {base} to compare with. Fetch it, or name another one.")
    listings = [
        _ask_git(root, "diff", "--name-only", base or "HEAD"),
        _ask_git(root, "ls-files", "--others", "--exclude-standard"),
    ]
    committed_at = _ask_git(root, "log", "-1", "--format=%ct")
    if committed_at and not base:
        since = int(committed_at) - RECENT_S
        listings.append(_ask_git(root, "log", f"--since=@{since}", "--name-only", "--format="))
    return {path for listing in listings for path in listing.splitlines() if path}


def _ask_git(root: Path, *words: str) -> str:
    environment = os.environ | {"PATH": f"{os.environ['PATH']}:{LAUNCHERS}"}
    done = subprocess.run(["git", *words], cwd=root, env=environment, capture_output=True, text=True, check=False)
    return done.stdout.strip() if done.returncode == 0 else ""
