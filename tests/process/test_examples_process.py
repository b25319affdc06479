"""The examples of README.md and docs/ do what their pages say: typed at real sites, in the order of the pages.

The manual's first page makes the two sites. Addresses, ``/tmp``, ``/srv/digits`` and ``/var/lib/atoll`` are the
test's own; ``atoll`` means this checkout, and ``systemctl`` the second site. What is found: ``tests/tidy/examples.py``.
"""

import contextlib
import itertools
import json
import os
import re
import shutil
import sqlite3
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path

import psutil
import pytest
from daemon_cluster import ROOT, new_address, scratch, write_digits
from preloaded import preloaded

from agent.cli.jobs.code_bundling import make_bundle
from agent.logic.federation.job_spec import parse_job_spec
from agent.logic.federation.state.job_register_transitions import blob_digest
from tests.tidy.examples import PLACEHOLDERS, Example, commands, examples, filled
from tests.unit.workers.small_decoder import language_folder

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

EXAMPLES = examples()
FIRST_PAGE = "docs/start/two-sites.md"
STREAMS_PAGE = "docs/streams/index.md"
"""Needs a broker: ``streams/test_streams_tutorial_process.py`` types it."""
FOR_CONTRIBUTORS = "docs/contribute.md"
"""Its commands test and rewrite a checkout, not a site, and its Python is part of the agent."""
COMMANDS_PAGE = "docs/commands.md"
"""Its examples are those of the help, with a user's own files and names. A unit test parses each."""
BLOCKS = [
    example
    for example in EXAMPLES
    if example.language == "sh"
    and example.is_whole
    and example.page not in (FOR_CONTRIBUTORS, COMMANDS_PAGE)
    and "atoll serve " not in example.text
]
"""``atoll serve`` does not return: ``models/test_serve_process.py`` types it."""
WITH_OWN_TESTS = ("docs/call/python.md", "docs/train/frameworks.md", "docs/start/serve.md")
"""Their blocks build on each other; see ``framework_examples.py`` and ``models/test_serve_kinds_process.py``."""
PROGRAMS = [
    example
    for example in EXAMPLES
    if example.language == "python"
    and example.page not in (FOR_CONTRIBUTORS, *WITH_OWN_TESTS)
    and "torchvision" not in example.text
]
"""torchvision comes only with a job: ``jobs/test_image_folders_process.py`` trains with that example."""
ANSWERS = {
    block: shown.text.strip()
    for block, shown in itertools.pairwise(EXAMPLES)
    if shown.language == "text" and shown.page in ("README.md", "docs/call/index.md", "docs/publish/index.md")
}
"""What these pages show as the output of the block before; ``...`` stands for any text.

curl ends with 0 even if a request fails.
"""
ATOLL = f"{sys.executable} -S -E {ROOT}/tests/process/preloaded_command.py"
PROLOGUE = """
set -eu
atoll() {{
    case " $* " in *" --config "*) ;; *) set -- "$@" --config "$CONFIG" ;; esac
    case "$*" in *" --upstream "*) set -- "$@" --no-check --no-wait ;; esac  # the server of the example is not there
    case "$1" in backup|restore) set -- "$@" --passphrase-file {folder}/passphrase ;; esac
    if [ "$1 ${{2:-}}" = "join {token}" ]; then set -- join "$(cat {folder}/token)" "${{@:3}}"; fi
    if [ "$1 ${{2:-}}" = "admin key" ]; then {atoll} "$@" | tee {folder}/admin; return; fi
    if [ -e {folder}/admin ]; then set -- "${{@/#PUBLIC/$(grep -oE '[0-9a-f]{{64}}' {folder}/admin | head -1)}}"; fi
    if [ "$1 ${{2:-}}" = "token create" ]; then {atoll} "$@" | tee {folder}/token; return; fi
    if [ "$1 ${{2:-}}" = "code show" ]; then  # the code comes a moment after the job
        until {atoll} "$@"; do sleep 0.3; done; return
    fi
    {atoll} "$@"
}}
run() {{
    grep -q datasets "$1" || cat {folder}/settings.toml >> "$1"
    case "$1" in {folder}/site?.toml)  # two sites are too few for secure aggregation
        grep -q '^plain_updates' "$1" || printf '\\n[training]\\nplain_updates = true\\n' >> "$1" ;;
    esac
    # A reader follows one page. Here, the token of one page would lock out the requests of all later ones.
    grep -q '^http_tokens' "$1" || sed -i 's/^\\[listen]$/&\\nhttp_tokens = "never"/' "$1"
    if [ "$1" = {folder}/site1.toml ]; then printf '\\n[login]\\nhost = "{host}"\\n' >> "$1"; fi
    {atoll} run --config "$1" >> "$1.log" 2>&1 &
    echo $! | tee "$1.pid" >> {folder}/pids
    until atoll status --config "$1" 2> /dev/null | grep -q ' is ready'; do sleep 0.3; done
}}
systemctl() {{
    if [ "$1" = reload ]; then atoll reload; return; fi
    CONFIG={folder}/site2.toml
    if [ "$1" = start ]; then run "$CONFIG"; return; fi
    atoll stop
    # It holds its ports until it has ended; then it may stay a zombie, as its shell is gone.
    while grep -qs '^State:.[^Z]' "/proc/$(cat "$CONFIG.pid")/status"; do sleep 0.1; done
}}
make() {{ :; }}
CONFIG={folder}/site1.toml
cd {folder}/work
"""
OWN_CODE = "examples/breast_cancer/job.toml"
"""The job whose code the pages approve."""
MAY_REFUSE = {
    "job recover": "a committee that has its majority is not replaced by force",
    "job extend": "the job of the earlier pages has ended",
    "stream counts": "an earlier page may have stopped a site",
    "restore": "a site that runs is not replaced",
}
"""Commands of blocks that are right to end with 1 at a healthy cluster."""
OF_PACKAGES = re.compile(r"\.deb\b|/opt/atoll/bin/pip")
"""Blocks with these are typed at booted systems, by ``test_package_process``."""
NOT_IN_SENTENCES = {"demo", "init", "join", "leave", "run", "serve", "stop", "--follow", "--watch"}
"""The blocks type these; the demo has a test of its own."""
FILES = {"apply": "catalog.toml", "diff": "catalog.toml", "model": "m.onnx"}
"""The file for FILE by verb; any other verb gets a new one."""
ON_DATA_PORT_ONLY = {"/v2/multiplex"}
"""Only other sites can call these."""
WITH_A_TOKEN = ("/v2/limits",)
"""These routes tell an application about itself, so they need its token even on the site's own machine."""
RUN_ALL = """
import json, sys, traceback
from agent.cli.main import main
for words in json.load(sys.stdin):
    print("$ atoll", *words, flush=True)
    try:
        code = main(words)
    except SystemExit as end:
        code = end.code
    except BaseException:
        traceback.print_exc(file=sys.stdout)
        code = -1
    print("= ended with", code, flush=True)
"""


class Session:
    """Two sites, as the first page makes them, and a shell beside them."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.work, self.job = folder, folder / "work", ""
        self.work.mkdir()
        self.host = new_address().rpartition(".")[0] + ".24"
        """And one more digit: the first page's sites differ in the last."""
        text = (ROOT / OWN_CODE).read_text()
        code = make_bundle(parse_job_spec(tomllib.loads(text), text), ROOT / OWN_CODE)
        self.digest = blob_digest(code.packed()).hex()
        preloaded(for_sites=True)  # the shell's commands find it
        self.environment = {**os.environ, "PYTHONPATH": str(ROOT), "HOME": str(folder)}
        self.environment["PIP_NO_INDEX"] = "1"  # both sites have the packages, which take 45 MB

    def own(self, text: str) -> str:
        """The text with this test's addresses and folders."""
        text = re.sub(r"(?m)^(\s*)atoll run --config (\S+) &", r"\1run \2;", text)
        text = re.sub(r"\. \S*/activate", ":", text)
        for theirs, ours in {
            "/var/lib/atoll": "/tmp/atoll/2",
            "/tmp/": f"{self.folder}/",  # first, as this checkout may be in /tmp
            "127.0.0.1:8000": f"{self.host}1:8000",
            "127.0.0.1": self.host,
            "127.0.0.2": f"{self.host[:-1]}3",
            "DIGEST": self.digest,
            "python examples/": f"{ATOLL} {ROOT}/examples/",
            " examples/": f" {ROOT}/examples/",
            "/mnt/backups": f"{self.folder}",
            "/srv/digits": f"{self.folder}/digits",
            "/srv/clinic.sqlite": f"{self.folder}/clinic.sqlite",
            " .venv/": f" {ROOT}/.venv/",
            "/srv/patients.csv": f"{self.folder}/patients.csv",
            "/srv/failures.csv": f"{self.folder}/failures.csv",
            "/srv/sales.csv": f"{self.folder}/sales.csv",
            "/srv/admissions.csv": f"{self.folder}/admissions.csv",
            " .cache/mnist": f" {self.folder}/digits",
            "(ls .venv/": f"(ls {ROOT}/.venv/",
        }.items():
            text = text.replace(theirs, ours)
        return re.sub(r"\bID\b", self.job or "ID", text)

    def type(self, text: str) -> str:
        """Run it as a script; what it printed."""
        prologue = PROLOGUE.format(folder=self.folder, atoll=ATOLL, token=PLACEHOLDERS["TOKEN"], host=f"{self.host}1")
        path = self.folder / "printed"
        with path.open("wb") as printed:
            done = subprocess.run(
                ["bash", "-c", prologue + text],
                stdin=subprocess.DEVNULL,
                stdout=printed,
                stderr=printed,
                env=self.environment,
                timeout=400,
                check=False,
            )
        told = path.read_text()
        assert done.returncode == 0, f"{text}\n{told[-5000:]}"
        assert "Traceback" not in told, told
        return told

    def write_files(self) -> None:
        """The pages' files, where their commands look for them."""
        files: dict[str, str] = {"policies.toml": "", "catalog.toml": ""}
        settings: dict[str, str] = {}
        """Settings by what they are for, as two pages may show the same data set."""
        for example in EXAMPLES:
            if example.language == "json":
                files["question.json"] = example.text
            if example.language != "toml" or "model_gpus" in example.text:  # these sites have no GPU
                continue
            tables = tomllib.loads(example.text)
            if "case" in tables:
                files["cases.toml"] = example.text
            elif "policy" in tables:
                files["policies.toml"] += example.text
            elif set(tables) <= {"datasets", "serving"}:
                settings.setdefault(str([*tables.get("datasets", ())] or tables), example.text)
            elif "recipe" in tables and example.page == "docs/train/recipes.md":
                files["job.toml"] = example.text
        files["catalog.toml"] = files["policies.toml"]
        files["settings.toml"] = "".join(settings.values())
        for name, text in files.items():
            (self.work / name).write_text(self.own(text))
        (self.work / "settings.toml").rename(self.folder / "settings.toml")
        write_digits(self.folder / "digits", part=0)
        with contextlib.closing(sqlite3.connect(self.folder / "clinic.sqlite")) as clinic, clinic:
            clinic.execute("create table visits (age, bmi, target)")
            clinic.executemany("insert into visits values (?, 25, 1)", [[age] for age in range(50)])
        (self.folder / "patients.csv").write_text("age,ill\n" + "50,0\n60,1\n" * 10)
        (self.folder / "failures.csv").write_text("air,label\n12,failing\n")
        (self.folder / "sales.csv").write_text("area,price\n" + "50,200000\n60,240000\n" * 10)
        (self.folder / "admissions.csv").write_text(
            "patient,age\n" + "".join(f"P{row // 2},50\n" for row in range(2000))
        )
        (self.folder / "passphrase").write_text("correct horse battery staple\n")
        shutil.copy(ROOT / "examples/double.onnx", self.work / "m.onnx")
        (self.work / "notes.txt").write_text("A parcel came.\n")
        language_folder(self.work / "SmolLM2-135M-Instruct")  # a small one in its place
        (self.work / "reader").mkdir()
        (self.work / "reader/serve.py").write_text("def answer(text: str) -> str:\n    return text\n")

    def end(self) -> None:
        """Stop what the scripts have started."""
        pids = self.folder / "pids"
        for pid in map(int, pids.read_text().split() if pids.exists() else ()):
            with contextlib.suppress(psutil.Error):
                one = psutil.Process(pid)
                one.terminate()
                one.wait(30)


@pytest.fixture(scope="module")
def session() -> Iterator[Session]:
    with scratch() as folder:
        session = Session(folder)
        session.write_files()
        try:
            first = (block.text for block in BLOCKS if block.page == FIRST_PAGE)
            assert "[2.0,4.0]" in session.type(session.own("\n".join(first)))
            # The operator's pages restart the second site, which refuses while it alone serves a model.
            session.type(session.own("atoll model push examples/double.onnx --name double --version 1 --everywhere"))
            # The pages need some finished job. That of job.toml runs in full when its own page is typed.
            short = re.sub(r"rounds = \d+", "rounds = 2", (session.work / "job.toml").read_text())
            (session.work / "short.toml").write_text(short)
            session.type("atoll job submit short.toml --watch")
            listed = session.type("atoll job list --json")
            session.job = json.loads(listed)["jobs"][0]["id"]
            yield session
        finally:
            session.end()


def test_the_first_session_ends_with_a_model_that_was_trained(session: Session) -> None:
    assert "digits" in session.type("atoll model list")


@pytest.mark.parametrize(
    "example",
    [block for block in BLOCKS if block.page not in (FIRST_PAGE, STREAMS_PAGE) and not OF_PACKAGES.search(block.text)],
    ids=str,
)
def test_a_block_of_commands_does_what_it_says(session: Session, example: Example) -> None:
    text = example.text
    if example.page == "docs/train/index.md" and " ID " in text:  # this page has sites of its own
        (job,) = json.loads(session.type("atoll job list --json --config ../clinic1.toml"))["jobs"]
        text = text.replace(" ID ", f" {job['id']} ")
    text = filled(session.own(text))
    for words in MAY_REFUSE:
        text = re.sub(rf"(?m)^(atoll {words} [^#\n]*)", r"\1 || [ $? = 1 ] ", text)
    printed = session.type(text)
    assert re.search(".*".join(map(re.escape, ANSWERS.get(example, "").split("..."))), printed, re.DOTALL), printed
    if "atoll restart shop-7" in text:  # it is no fork now, and would import PyTorch for each job and statistic
        session.type("systemctl stop atoll; systemctl start atoll")


def test_the_reader_of_the_training_page_has_a_model(session: Session) -> None:
    """The blocks of that page have trained it at two sites, and downloaded the result."""
    result = session.folder / "cancer-model"
    assert (result / "model.onnx").exists()
    assert json.loads((result / "job.json").read_text())["final"]["metrics"]["auc"] > 0.9


@pytest.mark.parametrize("example", PROGRAMS, ids=str)
def test_a_program_does_what_it_says(session: Session, example: Example) -> None:
    (session.work / "program.py").write_text(session.own(example.text))
    session.type(f"{ATOLL} program.py")


def test_requests_are_answered(session: Session) -> None:
    token = json.loads(session.type("atoll app token create manual --scope infer:double --json"))["token"]
    wrong = []
    for example in EXAMPLES:
        method, _, path = re.sub(r"/M\b", f"/{PLACEHOLDERS['M']}", example.text).partition(" ")
        if example.language == "http" and path.startswith("/v2") and path not in ON_DATA_PORT_ONLY:
            headers = {"Authorization": f"Bearer {token}"} if path in WITH_A_TOKEN else {}
            with contextlib.closing(HTTPConnection(f"{session.host}1", 8000, timeout=60)) as connection:
                connection.request(method, path, b"{}" if method == "POST" else None, headers)
                answer = connection.getresponse()
                if answer.status != HTTPStatus.OK:
                    wrong.append(f"{example}: {method} {path}: {answer.status} {answer.read()!r}")
    assert wrong == []


def test_commands_in_sentences_run(session: Session) -> None:
    """Whatever the cluster's state, each command is understood and none ends in a traceback."""
    all_words = {}
    for example in EXAMPLES:
        if example.language == "sh" and not example.is_whole:
            for words in commands(session.own(example.text)):
                if NOT_IN_SENTENCES.isdisjoint(words):
                    file = FILES.get(words[0], f"new-{len(all_words)}")
                    known = tuple(file if word == PLACEHOLDERS["FILE"] else word for word in words)
                    all_words[known] = example
    config = ["--config", f"{session.folder}/site1.toml"]
    (session.work / "all.json").write_text(json.dumps([[*words, *config] for words in all_words]))
    (session.work / "run_all.py").write_text(RUN_ALL)
    printed = session.type(f"{ATOLL} run_all.py < all.json")
    told = re.split(r"(?m)^= ended with (.*)\n", printed)
    assert len(told) == 2 * len(all_words) + 1, printed[-3000:]
    wrong = [
        f"{example}: {printed}= {code}"
        for example, printed, code in zip(all_words.values(), told[::2], told[1::2], strict=False)
        if code not in ("0", "1", "2", "3") or "defect" in printed
    ]
    assert wrong == []
