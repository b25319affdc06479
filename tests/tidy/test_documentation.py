"""The documentation names everything an operator can set or type."""

import re
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest

from agent import __version__
from agent.cli.main import INTERRUPTED
from agent.cli.models.catalog_changes import DIFFERS
from agent.cli.site.join import NOT_ADMITTED, WRONG_USAGE
from agent.config.reference import reference
from tests.tidy.examples import PAGES

ROOT = Path(__file__).parents[2]
FOLDERS = "agent|benchmarks|docs|examples|firmware_profiles|packaging|systemd|tests"


def test_the_page_of_settings_is_what_the_settings_say() -> None:
    assert (ROOT / "docs/configuration.md").read_text() == reference(), (
        "run: python -m agent.config.reference docs/configuration.md"
    )


def test_the_page_of_commands_is_what_can_be_typed() -> None:
    done = subprocess.run(
        [sys.executable, ROOT / "packaging/commands_page.py"], capture_output=True, check=True, text=True
    )
    assert (ROOT / "docs/commands.md").read_text() == done.stdout, (
        "run: python packaging/commands_page.py > docs/commands.md"
    )
    assert done.stdout.count("\n## atoll ") > 15


def test_the_manual_has_every_exit_code(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(ROOT / "packaging")
    pages = import_module("command_line_files")
    codes = {0, 1, WRONG_USAGE, NOT_ADMITTED, DIFFERS, INTERRUPTED}
    assert set(pages.EXIT_CODES) == codes
    _, listed = pages.manual().split(".SH EXIT STATUS")
    assert [int(code) for code in re.findall(r"^\.B (\d+)$", listed, re.MULTILINE)] == sorted(codes)


def test_the_manual_does_not_depend_on_the_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(ROOT / "packaging")
    found = []
    for columns in ("40", "200"):
        monkeypatch.setenv("COLUMNS", columns)
        found.append(import_module("command_line_files").files())
    assert found[0] == found[1]


def test_bash_completes_commands_options_and_files(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.syspath_prepend(ROOT / "packaging")
    script = import_module("command_line_files").files()["usr/share/bash-completion/completions/atoll"]
    (tmp_path / "m.onnx").touch()

    def offered(words: str) -> list[str]:
        ask = f"\nCOMP_WORDS=({words}); COMP_CWORD={words.count(' ')}; _shtab_atoll; echo ${{COMPREPLY[*]}}"
        return subprocess.check_output(["bash"], input=script + ask, text=True, cwd=tmp_path).split()

    assert offered("atoll model pu") == ["push"]
    assert offered("atoll model push m.onnx --si") == ["--sites"]
    assert offered("atoll model push ''") == offered("atoll status --config m") == ["m.onnx"]


def test_every_baseline_names_a_page_as_its_source() -> None:
    for profile in (ROOT / "firmware_profiles").glob("*.toml"):
        for line in re.findall(r"^min = .*", profile.read_text(), re.MULTILINE):
            assert re.search(r"# .*(\.(com|org)/|the same page)", line), profile.name


def anchors(page: Path) -> set[str]:
    """The anchors that GitHub generates for the page's headings, and those that keep a former heading's links alive."""
    text = page.read_text()
    generated = {
        re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in re.findall(r"(?m)^#+ (.*)", text)
    }
    return generated | set(re.findall(r'<a id="([\w-]+)"></a>', text))


def test_links_lead_to_existing_pages_and_headings() -> None:
    broken = []
    for page in (*PAGES, ROOT / "CHANGELOG.md", ROOT / "CONTRIBUTING.md", *ROOT.glob("benchmarks/results/*.md")):
        for link in re.findall(r"\]\((?!\w+://)([^)\s]+)\)", page.read_text()):
            path, _, anchor = link.partition("#")
            target = page.parent / path if path else page
            if not target.exists() or (anchor and anchor not in anchors(target)):
                broken.append(f"{page.relative_to(ROOT)}: {link}")
    assert broken == []


def test_every_page_is_in_the_navigation() -> None:
    listed = re.findall(r"(?m)^ +- (?:.*: )?(\S+\.md)$", (ROOT / "mkdocs.yml").read_text())
    assert [page.name for page in PAGES[1:] if str(page.relative_to(ROOT / "docs")) not in listed] == []


@pytest.mark.parametrize("source", sorted((ROOT / "docs/diagrams").glob("*.dot")), ids=lambda source: source.stem)
def test_a_diagram_has_the_labels_of_its_source_and_its_own_background(source: Path) -> None:
    labels = re.findall(r'\blabel="([^"]+)"', source.read_text())
    wanted = [line.split() for label in labels for line in label.split(r"\n")]
    image = ET.fromstring(source.with_suffix(".svg").read_text())
    drawn = [text.text.split() for text in image.iterfind(".//{*}text")]
    assert sorted(drawn) == sorted(wanted), "run: make diagrams"
    # Without it, the dark text would stand on GitHub's dark page.
    assert image.find("{*}g/{*}polygon").get("fill") in ("white", "#ffffff")


def test_each_concept_page_has_one_diagram() -> None:
    pages = sorted((ROOT / "docs/concepts").glob("*.md"))
    assert pages
    for page in pages:
        assert re.findall(r"!\[[^]]+\]\((.*?)\)", page.read_text()) == [f"../diagrams/{page.stem}.svg"]


def test_old_addresses_lead_to_existing_pages() -> None:
    moved = (ROOT / "packaging/manual/moved_pages.txt").read_text().splitlines()[1:]
    assert [line for line in moved if not (ROOT / "docs" / line.split()[1]).is_file()] == []


def test_the_changelog_and_the_names_of_packages_have_this_version() -> None:
    releases = re.findall(r"(?m)^## (?!Unreleased$)(.*)", (ROOT / "CHANGELOG.md").read_text())
    assert releases[0] == __version__
    # The page on upgrades makes up a version from 1 on.
    named = {version for page in PAGES for version in re.findall(r"\batoll[a-z-]*[_:](0\.\d+\.\d+)", page.read_text())}
    assert named == {__version__}
    chart = (ROOT / "packaging/kubernetes/chart/Chart.yaml").read_text()
    assert re.findall(r"(?m)^(?:version|appVersion): (.*)", chart) == [__version__] * 2


def test_the_figures_of_the_readme_are_those_that_were_measured() -> None:
    figure = r"[\d,.]+ (?:/s|tokens/s|m?s|x)\b"
    told = re.findall(figure, (ROOT / "README.md").read_text())
    headlines = (ROOT / "benchmarks/results/README.md").read_text().partition("\n## ")[0]
    headlines += (ROOT / "benchmarks/results/peers.svg").read_text()  # the table has only the best of the others
    assert told
    assert set(told) - set(re.findall(figure, headlines)) == set()


def test_pages_that_messages_and_settings_name_exist() -> None:
    sources = [*(ROOT / "agent").rglob("*.py"), ROOT / "agent/config/example.toml"]
    # Other projects' pages are cited in double backticks.
    named = {page for source in sources for page in re.findall(r"(?<![`/])docs/[\w/-]+\.md", source.read_text())}
    assert "docs/operate/install.md" in named
    assert [page for page in named if not (ROOT / page).exists()] == []


def test_paths_and_modules_that_pages_name_exist() -> None:
    missing = []
    for page in PAGES:
        text = page.read_text()
        named = re.findall(rf"(?<![\w./-])((?:{FOLDERS})/[\w./-]*\w)\b(?![{{*])", text)
        named += [module.replace(".", "/") for module in re.findall(r"-m (agent[.\w]*)", text)]
        missing += [
            f"{page.relative_to(ROOT)}: {name}"
            for name in named
            if not (ROOT / name).exists() and not (ROOT / f"{name}.py").exists()
        ]
    assert missing == []
