"""What MkDocs does for the manual beyond its defaults; ``mkdocs.yml`` names this file.

The pages are written for a checkout, where they link to files outside of ``docs``. The site has those of them that
are pages, and names the others. It also has each page's Markdown, because messages and settings files cite that.
"""

import json
import logging
import os
import re
import shutil
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
DOCS = ROOT / "docs"
RESULTS = sorted(file for kind in ("md", "svg") for file in ROOT.glob(f"benchmarks/results/*.{kind}"))
DEPLOYMENTS = [f"examples/{name}/README.md" for name in ("metro", "shops", "factory", "hospitals", "pretrain")]
FROM_OUTSIDE = ("CHANGELOG.md", "CONTRIBUTING.md", *DEPLOYMENTS, *(str(file.relative_to(ROOT)) for file in RESULTS))
"""Files of the checkout that the site has under the same path."""
LINK = re.compile(r"\[((?:[^\[\]]|\[[^\[\]]*\])*)\]\(((?:\.\.|docs|benchmarks)/[^)#\s]*|\w+\.ipynb)(#[^)\s]*)?\)")
"""A link that may enter or leave ``docs``: its text, path and anchor."""
REDIRECT = """<!doctype html>
<html lang="en">
<meta charset="utf-8"><meta http-equiv="refresh" content="0; url={0}"><title>Moved</title>
<a href="{0}">This page has moved.</a>
</html>
"""

_log = logging.getLogger("mkdocs.hooks")  # a warning there fails a strict build


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the files from outside of ``docs``."""
    for name in FROM_OUTSIDE:
        files.append(File.generated(config, name, abs_src_path=str(ROOT / name)))
    files.append(
        File.generated(config, "icon.svg", abs_src_path=str(ROOT / "agent/features/web_ui/daemon/page/static/icon.svg"))
    )
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Make the links to the rest of the checkout fit the site."""
    name = page.file.src_uri
    folder = ((ROOT if name in FROM_OUTSIDE else DOCS) / name).parent

    def fitted(link: re.Match[str]) -> str:
        text, path, anchor = link.groups("")
        target = (folder / path).resolve()
        there = os.path.relpath(target, DOCS if target.is_relative_to(DOCS) else ROOT)
        if target.is_relative_to(DOCS) or there in FROM_OUTSIDE:
            return f"[{text}]({os.path.relpath(DOCS / there, (DOCS / name).parent)}{anchor})"
        if not target.exists():
            _log.warning("%s links to %s, which does not exist", name, path)
        return f"{text} (in Atoll's source)" if there in text else f"{text} (`{there}` in Atoll's source)"

    return LINK.sub(fitted, markdown)


def on_post_build(config: MkDocsConfig) -> None:
    """Add the Markdown, the old addresses and the index for the search."""
    site = Path(config.site_dir)
    for page in DOCS.rglob("*.md"):
        shutil.copyfile(page, site / page.relative_to(DOCS))
    for line in (HERE / "moved_pages.txt").read_text().splitlines()[1:]:
        old, new = map(Path, line.split())
        if not (site / new).is_file():
            _log.warning("moved_pages.txt leads from %s to %s, which does not exist", old, new)
        relative = Path(os.path.relpath(new, old.parent))
        (site / old).symlink_to(relative)
        (site / old).with_suffix(".html").write_text(REDIRECT.format(relative.with_suffix(".html")))
    # As a script, because a page that is opened as a file may not read other files.
    entries = json.loads((site / "search/search_index.json").read_text())["docs"]
    (site / "search_index.js").write_text(f"const INDEX = {json.dumps(_sections(entries))};\n")
    shutil.rmtree(site / "search")
    for path in [*site.glob("sitemap.xml*")]:  # for search engines; it has the day of the build
        path.unlink()


def _sections(entries: list[dict[str, str]]) -> list[dict[str, str]]:
    """The index without the entries for whole pages, which repeat their sections."""
    titles = {entry["location"]: entry["title"] for entry in entries}
    return [
        {**entry, "page": titles[entry["location"].partition("#")[0]]} for entry in entries if "#" in entry["location"]
    ]
