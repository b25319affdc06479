"""Runs the TypeScript compiler over the web UI."""

import subprocess
from pathlib import Path

from tests import npm_packages

STATIC = Path(__file__).parents[2] / "agent/features/web_ui/daemon/page/static"
OPTIONS = "--noEmit --allowJs --checkJs --strict false --target esnext --module preserve --pretty false"


def list_errors(declarations: str, folder: Path) -> list[str]:
    """Return the compiler's messages about the JavaScript, given these declarations of the answers."""
    generated = folder / "api.d.ts"
    generated.write_text(declarations)
    files = [generated, Path(__file__).with_name("page.d.ts"), *sorted(STATIC.glob("*.js"))]
    command = [npm_packages.installed() / "node_modules/.bin/tsc", *OPTIONS.split(), *files]
    done = subprocess.run(command, cwd=STATIC, capture_output=True, text=True, check=False)
    assert bool(done.returncode) == bool(done.stdout), done.stderr
    return done.stdout.splitlines()
