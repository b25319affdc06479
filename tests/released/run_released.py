"""Runs a release's own tests of requests, commands and the client against today's program.

python -m tests.released.run_released
python -m tests.released.run_released ccaae4d7 --program 68b4605d
"""

import argparse
import compileall
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from tests.last_release import LAST_RELEASE
from tests.packaged_python import packaged_python
from tests.released.differences import find_problems, read_explanations, read_outcomes

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
PROGRAM = ("agent", "firmware_profiles")
PROOF = "tests/process/test_program_is_todays.py"
CHOSEN = (
    "tests/process/jobs/test_job_control_process.py",
    "tests/process/learning/test_inheritance_process.py",
    "tests/process/models/test_asking_code_process.py",
    "tests/process/models/test_catalog_process.py",
    "tests/process/requests/test_bad_requests_process.py",
    "tests/process/requests/test_client_process.py",
    "tests/process/requests/test_grpc_process.py",
    "tests/process/requests/test_inference_client_process.py",
    "tests/process/requests/test_serving_process.py",
    "tests/process/trust/test_application_tokens_process.py",
    # These call modules, but have the most forms of bodies and answers, and take seconds.
    "tests/unit/client",
    "tests/unit/serving/hugging_face",
    "tests/unit/serving/named",
    "tests/unit/serving/test_plain_input_conversion.py",
    "tests/unit/serving/test_plain_input_conversion_of_mistakes.py",
    "tests/unit/serving/test_plain_output_conversion.py",
)
# Modules are no interface, but one import that fails would keep a whole file of tests from running.
MOVED_IMPORTS = {
    "from agent.features.privacy.logic.data_statistics.request import signed_text\n": (
        "from agent.wire.statistics_messages import signed_text\n"
    ),
    "from agent.workers.privacy_filter import clipped_noise\nfrom agent.workers.training import trainer\n": (
        "import agent.features.privacy.workers.clipped_noise as clipped_noise\n"
        "import agent.features.privacy.workers.training.trainer_steps as trainer\n"
    ),
    "from agent.logic.bundles.persons import keys_in\n": (
        "from agent.features.learning.logic.request_keys import keys_in\n"
    ),
    "from agent.logic.hardware import machine_type_profiles": (
        "import agent.drivers.hardware.profile_files as machine_type_profiles"
    ),
}
MOVED_MODULES = HERE / "moved_modules.txt"
RENAMED_CLASSES = HERE / "renamed_classes.txt"


def run_git(*words: str) -> bytes:
    done = subprocess.run(["git", *words], cwd=ROOT, capture_output=True, check=False)
    if done.returncode:
        sys.exit(f"git {' '.join(words)} has failed; is the whole history here? {done.stderr.decode()}")
    return done.stdout


def extract(commit: str, folder: Path, *paths: str) -> None:
    folder.mkdir()
    subprocess.run(["tar", "-x", "-C", folder], input=run_git("archive", commit, *paths), check=True)


def import_under_former_name(text: str, module: str, former: str, present: str) -> str:
    """Turn ``from module import former`` into ``from module import present as former``."""
    if former not in text:
        return text

    def rename(statement: re.Match[str]) -> str:
        pattern = rf"(?<! as )\b{former}\b(?: as (\w+))?"
        names = re.sub(pattern, lambda name: f"{present} as {name[1] or former}", statement[1])
        return f"from {module} import {names}"

    return re.sub(rf"from {re.escape(module)} import (\([^)]*\)|.*)", rename, text)


def follow_moved_modules(tree: Path) -> None:
    """Let the release's tests call each moved module by the name that it has in the program."""
    if not (tree / "agent/logic").exists():
        return  # an older program, chosen with --program
    moves = [line.split() for line in MOVED_MODULES.read_text().splitlines() if not line.startswith("#")]
    for file in (tree / "tests").rglob("*.py"):
        text = file.read_text()
        for former, present in moves:
            text = re.sub(rf"\b{re.escape(former)}\b", present, text)
            package, _, name = former.rpartition(".")
            present_package, _, present_name = present.rpartition(".")
            if package == present_package:
                text = import_under_former_name(text, package, name, present_name)
        if (tree / "agent/features/language").exists():  # its manifest names the worker
            text = text.replace("LANGUAGE.worker", '"agent.features.language.workers.language_worker"')
        file.write_text(text)


def follow_model_digests(tree: Path) -> None:
    """Let the release's stand-in for the control process name a model's file to a worker by its blob digest."""
    module = "agent.logic.distribution.manifest"
    source = tree / f"{module.replace('.', '/')}.py"
    if not (source.exists() and "def digest_of_data" in source.read_text()):
        return  # an older program, chosen with --program
    for file in (tree / "tests/process").rglob("*.py"):
        text = file.read_text()
        if "LoadModel(" in text:
            text = re.sub(r"hashlib\.sha256\((content|bundle|model)\)\.digest\(\)", r"digest_of_data(\1)", text)
            text = text.replace("import hashlib\n", f"import hashlib\nfrom {module} import digest_of_data\n", 1)
            file.write_text(text)


def follow_moved_imports(tree: Path) -> None:
    """Let the release's tests import each moved function from the module that has it in the program."""
    for former, present in MOVED_IMPORTS.items():
        module = present.split()[1]
        if not (tree / f"{module.replace('.', '/')}.py").exists():
            continue  # an older program, chosen with --program
        for test in (tree / "tests").rglob("*.py"):
            text = test.read_text()
            if former in text:
                test.write_text(text.replace(former, present))


def read_renamed_classes() -> list[list[str]]:
    """Return the present module, the former name and the present name of each renamed class."""
    return [line.split() for line in RENAMED_CLASSES.read_text().splitlines() if not line.startswith("#")]


def follow_renamed_classes(tree: Path) -> None:
    """Let the release's tests import each renamed class under its former name."""
    renames = []
    for module, former, present in read_renamed_classes():
        source = tree / f"{module.replace('.', '/')}.py"
        if source.exists() and re.search(rf"class {present}\b", source.read_text()):  # or else an older program
            renames.append((module, former, present))
    for file in (tree / "tests").rglob("*.py"):
        text = file.read_text()
        for module, former, present in renames:
            text = import_under_former_name(text, module, former, present)
        file.write_text(text)


def follow_python(tree: Path) -> None:
    """Let the release's tests, which were written for Debian's Python 3.11, run with today's Python and libraries."""
    for file in tree.glob("tests/process/released_sites.py"):  # still older releases run only with 3.11
        file.write_text(file.read_text().replace("sys.executable", repr(packaged_python())))
    if not hasattr(os, "pidfd_open"):  # a Python that was built for older kernels
        for file in (tree / "tests").rglob("*.py"):
            today = '__import__("agent.drivers.system.linux_calls", fromlist=["pidfd_open"]).pidfd_open('
            file.write_text(file.read_text().replace("os.pidfd_open(", today))


def list_warning_filters() -> list[str]:
    """Return today's filters as options of pytest: today's libraries have warnings that the release does not know."""
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["pytest"]["ini_options"]
    return [f"--pythonwarnings={rule}" for rule in settings["filterwarnings"] if rule.startswith("ignore:")]


def build_tree(release: str, program: Path, tree: Path) -> None:
    """Make a checkout of the release that has another program in place of its own."""
    extract(release, tree, ".", *(f":(exclude){name}" for name in PROGRAM))
    for name in PROGRAM:
        shutil.copytree(program / name, tree / name)
    follow_moved_modules(tree)
    follow_moved_imports(tree)
    follow_model_digests(tree)
    follow_renamed_classes(tree)
    follow_python(tree)
    compileall.compile_dir(tree / "agent", quiet=1)
    for name in (".cache", ".venv"):
        (tree / name).symlink_to(ROOT / name)
    shutil.copy(HERE / "proof.py", tree / PROOF)


def run_tests(tree: Path, program: Path, paths: list[str], report: Path) -> None:
    variables = {
        "ATOLL_PROGRAM": str(program),
        "GIT_DIR": run_git("rev-parse", "--absolute-git-dir").decode().strip(),  # tests start still older releases
        "PYTHONPATH": str(tree),
        "ATOLL_FORKS": "1",  # the tests then wait as long as on a busy machine
        "PYTEST_ADDOPTS": "",
    }
    options = [f"--junitxml={report}", "--override-ini=junit_family=xunit1", "--continue-on-collection-errors"]
    options += list_warning_filters()
    command = [sys.executable, "-m", "pytest", *options, "--tb=short", "--durations=10", *paths]
    code = subprocess.run(command, cwd=tree, env=os.environ | variables, check=False).returncode
    if code not in (0, 1) or not report.exists():
        sys.exit(f"The release's tests have not run to their end: pytest's exit code is {code}.")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("release", nargs="?", default=LAST_RELEASE, help="the commit whose tests run")
    parser.add_argument("--program", metavar="COMMIT", help="test this commit instead of the working tree")
    asked = parser.parse_args()
    release = run_git("rev-parse", "--verify", f"{asked.release}^{{commit}}").decode().strip()
    explanations = read_explanations((HERE / "differences.toml").read_text(), release)
    with tempfile.TemporaryDirectory(prefix="released-") as scratch:
        program = ROOT
        if asked.program:
            program = Path(scratch, "program")
            extract(asked.program, program, *PROGRAM)
        tree = Path(scratch, "tree")
        build_tree(release, program, tree)
        paths = [path for path in CHOSEN if (tree / path).exists()]
        absent = [path for path in CHOSEN if path not in paths]
        if not paths or (absent and release.startswith(LAST_RELEASE)):
            sys.exit(f"{asked.release} lacks {', '.join(absent)}; correct CHOSEN in {__file__}")
        report = Path(scratch, "report.xml")
        run_tests(tree, program, [PROOF, *paths], report)
        outcomes = read_outcomes(report.read_text())
    problems = find_problems(outcomes, explanations, [PROOF, *paths])
    passed = sum(not failure for failure in outcomes.values())
    lines = [f"not yet in {asked.release}: {path}" for path in absent]
    lines += problems or [f"explained: {explanation.test}: {explanation.why}" for explanation in explanations]
    lines.append(f"{passed} of {len(outcomes)} tests pass; {len(problems)} problems (tests/released/differences.toml).")
    sys.stdout.write("\n".join(lines) + "\n")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
