"""Prepares a saved model of XGBoost, LightGBM, CatBoost or scikit-learn; ``agent.workers.tables`` does the checks."""

import argparse
import json
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from packaging.version import Version

from agent.bundles.code_bundle import CodeBundle
from agent.bundles.fitted_files import ANSWERS_UNCHECKED, LAYOUT, SAVED_MODEL
from agent.bundles.missing_packages import lacking
from agent.cli.bundles.wheel_locking import LockedWheels, locked_wheels
from agent.cli.bundles.wheel_targets import this_machine
from agent.cli.models.code_bundling import open_blobs
from agent.cli.models.model_files import ModelFile, opened
from agent.cli.models.table_files import read_provenance
from agent.cli.models.table_packages import (
    bundle_code,
    complete_versions,
    find_installed,
    list_needs,
    needs_of_this_machine,
    read_stated_versions,
    unpack_others,
)
from agent.cli.shared.output import clean
from agent.drivers.processes.converter_process import run_converter
from agent.drivers.system.extras import install_advice
from agent.drivers.system.installed_packages import version_of
from agent.drivers.system.platforms import IS_LINUX
from agent.foundation.errors import AtollError, UsageError
from agent.wire.model_kinds import LIBRARY, ONNX, ModelKind

CONVERTER: Final = "agent.workers.tables.push_check"
OPTIONS: Final = ("columns", "classes", "categories", "target", "rows", "types", "missing")
"""Those that change the answers, so that the next version has to repeat them."""
OTHER_OPTIONS: Final = ("answers", "runtime", "saved_with", "code", "trust")
TIMEOUT_S: Final = 1800.0
"""A large forest takes minutes; a damaged tree may loop for ever."""
FIRST_WITH_SHARES: Final = Version("1.4")
"""Before this version of scikit-learn, the leaves of trees count rows. Later ones take the counts for probabilities."""
USE_COMMAND: Final = "push it with the command: atoll model push FILE --name NAME"
ONLY_INSTALLED: Final = "the web UI runs only the packages that are installed at this site"
PROVE_VERSION: Final = "give --wheels with that version, or --rows and --answers to check the installed one"


@dataclass(frozen=True, slots=True)
class PreparedTable:
    """What a push publishes."""

    kind: ModelKind
    files: Sequence[ModelFile]
    facts: Mapping[str, Any]
    """Further keys for ``--json``."""


def check_no_table_options(args: argparse.Namespace) -> None:
    """Raise ``UsageError`` if an option for models of tables is given."""
    if given := [option for option in (*OPTIONS, *OTHER_OPTIONS) if getattr(args, option)]:
        raise UsageError(
            f"--{given[0].replace('_', '-')} does nothing for {args.file}",
            why="it is for the files of XGBoost, LightGBM, CatBoost and skops",
            mend="leave it out",
        )


def read_missing(given: Any) -> float | None:
    """Read ``--missing``."""
    try:
        return None if given is None else float(given)
    except (TypeError, ValueError):
        raise UsageError(f"--missing has {given!r:.80}", mend="give a number, as in --missing=-999") from None


def describe_library(facts: Mapping[str, Any]) -> list[str]:
    """Return the lines on a model that is not converted, from ``PreparedTable.facts``."""
    approval = "sites that lack these get them with the model, and have to approve them once"
    if facts["has_code"]:
        approval = "it has code, which other sites have to approve"
    return [
        f"its library serves it, not ONNX Runtime: {facts['reason']}",
        f"it needs {', '.join(facts['packages'])}; {approval}",
    ]


def describe_unchecked(unchecked: Sequence[str]) -> str:
    """Return the warning for what a push could not check."""
    advice = "If so, push it again with --types or --missing"
    if ANSWERS_UNCHECKED in unchecked:
        advice = "Give --rows and --answers, or rows= in Python, to check that"
    return f"atoll: not checked: {'; '.join(unchecked)}. {advice}"


@contextmanager
def prepare_table(args: argparse.Namespace, library: str) -> Iterator[PreparedTable]:
    """Check the file, say how it is served, and open what is to be published.

    Raises:
        UsageError: sites would not answer as the library that saved it does.
    """
    if args.answers and not args.rows:
        raise UsageError("--answers needs --rows", mend="give the rows that these are the answers for")
    with ExitStack() as stack:
        yield _Preparation(args, library, stack).prepare()


class _Preparation:
    """The steps of ``prepare_table``."""

    def __init__(self, args: argparse.Namespace, library: str, stack: ExitStack) -> None:
        self._args = args
        self._library = library
        self._stack = stack
        self._what = f"{args.file} cannot be served"
        self._is_web_ui = "publish" in args  # only the operator may run packages that are not installed
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="atoll-")))
        provenance = read_provenance(args.file, library)
        self._types = provenance.types
        self._versions = provenance.versions | read_stated_versions(args.saved_with or ())
        self._bundle = self._make_bundle(self._versions)
        self._wheels: LockedWheels | None = None

    def prepare(self) -> PreparedTable:
        result = self._check()
        if "why" in result:
            raise UsageError(self._what, why=clean(result["why"]), mend=clean(result["mend"]))
        report = result.pop("report")
        result["packages"] = self._bundle.needs
        if result["runtime"] == ONNX.name:
            files = self._stack.enter_context(opened(self._folder / "model.onnx"))
            prepared = PreparedTable(ONNX, files, result)
        else:
            self._check_may_run(lacking(self._bundle.needs, version_of))  # the site is going to try it
            fitted = {SAVED_MODEL: self._args.file.read_bytes(), LAYOUT: (self._folder / LAYOUT).read_bytes()}
            blobs = self._stack.enter_context(open_blobs(self._bundle, self._wheels or self._lock_wheels(), fitted))
            prepared = PreparedTable(LIBRARY, blobs, result | {"has_code": self._bundle.has_code})
            report += describe_library(prepared.facts)
        if "client_options" not in self._args:  # otherwise the client has checked the model, and reports that
            print(*map(clean, report), sep="\n", file=sys.stderr if self._args.json else sys.stdout)
            if result["unchecked"]:
                print(clean(describe_unchecked(result["unchecked"])), file=sys.stderr)
        return prepared

    def _make_bundle(self, versions: Mapping[str, str]) -> CodeBundle:
        return bundle_code(list_needs(self._library, versions), self._args.code, self._types, self._args.trust or ())

    def _check_may_run(self, lacked: str) -> None:
        if lacked and self._is_web_ui:
            raise UsageError(ONLY_INSTALLED, why=f"it lacks {clean(lacked)}", mend=USE_COMMAND)

    def _lock_wheels(self) -> LockedWheels:
        return self._stack.enter_context(locked_wheels(self._bundle.needs, self._args.wheels, is_library=True))

    def _find_lacking(self) -> str:
        return lacking(self._bundle.needs, lambda name: find_installed(name.removesuffix("-cpu")) or None)

    def _check(self) -> dict[str, Any]:
        """Check the model with the versions that saved it, or else with the installed ones."""
        lacked = self._find_lacking()
        if not lacked:
            return self._run_check()
        try:
            self._check_may_run(lacked)
            print(f"atoll: fetching what this machine lacks for the model: {clean(lacked)}", file=sys.stderr)
            self._wheels = self._lock_wheels()
            self._bundle = self._make_bundle(complete_versions(self._versions, self._wheels))
            return self._run_check(packages=self._unpack_packages(self._wheels))
        except AtollError as error:
            obstacle = ": ".join(filter(None, (error.what, error.why)))
        self._wheels = None
        self._bundle = self._make_bundle(dict.fromkeys(self._versions, ""))
        if lacked := self._find_lacking():
            self._check_may_run(lacked)
            why = f"packages are missing: {lacked}; {obstacle}"
            raise UsageError(self._what, why=why, mend=f"{install_advice('tables')}, or give --wheels")
        return self._check_with_installed(obstacle)

    def _unpack_packages(self, of_sites: LockedWheels) -> Path:
        """Return a folder with the packages that this machine lacks."""
        if IS_LINUX:
            return unpack_others(self._bundle.needs, of_sites)
        needs = needs_of_this_machine(self._bundle.needs)
        with locked_wheels(needs, self._args.wheels, is_library=True, target=this_machine()) as wheels:
            return unpack_others(needs, wheels)

    def _check_with_installed(self, obstacle: str) -> dict[str, Any]:
        others = {name: saved for name, saved in self._versions.items() if saved not in ("", find_installed(name))}
        named = " and ".join(f"version {version} of {name}" for name, version in others.items())
        print(f"atoll: trying the installed packages instead, because {clean(obstacle)}", file=sys.stderr)
        self._what = f"{self._args.file} cannot be served without {named}, which saved it"
        has_trees = any(name.endswith("TreeClassifier") for name in self._types)
        if has_trees and "scikit-learn" in others and Version(others["scikit-learn"]) < FIRST_WITH_SHARES:
            raise UsageError(self._what, why="later versions misread its trees", mend="give --wheels with that version")
        is_newer = "xgboost" in others and Version(others["xgboost"]) > Version(find_installed("xgboost"))
        result = self._run_check(is_from_newer_xgboost=is_newer and not self._args.answers)
        if "why" in result:
            return result | {"mend": result["mend"] or PROVE_VERSION}
        if ANSWERS_UNCHECKED in result["unchecked"]:
            if result["runtime"] != ONNX.name:
                raise UsageError(self._what, why="another version may answer differently", mend=PROVE_VERSION)
            result["unchecked"].append(f"whether {named}, which saved it, answers as the installed one")
        return result

    def _run_check(self, *, packages: Path | None = None, is_from_newer_xgboost: bool = False) -> dict[str, Any]:
        args = self._args
        options = {name: getattr(args, name) for name in ("columns", "classes", "target", "types", "runtime")}
        options = {name: value for name, value in options.items() if value}
        options |= {"categories": dict(args.categories or ()), "missing": read_missing(args.missing)}
        order: dict[str, Any] = {"options": options, "is_from_newer_xgboost": is_from_newer_xgboost}
        for name, path in (("rows", args.rows), ("answers", args.answers), ("packages", packages)):
            order[name] = str(path.resolve()) if path else ""
        (self._folder / "bundle").write_bytes(self._bundle.packed())
        given = json.dumps(order).encode()
        done = run_converter(CONVERTER, self._library, args.file, folder=self._folder, limit_s=TIMEOUT_S, stdin=given)
        if done.failure:
            mend = "save it again, or name the versions that saved it with --saved-with"
            raise UsageError(self._what, why=clean(done.reason.partition(" Stack trace:")[0]), mend=mend)
        result: dict[str, Any] = json.loads(done.output)
        if ANSWERS_UNCHECKED in result.get("unchecked", ()):
            unknown = [name for name, version in self._versions.items() if not version]
            result["unchecked"] += [f"which version of {name} saved it" for name in unknown]
        return result
