"""Prepares a saved model of XGBoost, LightGBM, CatBoost or scikit-learn; the feature's ``workers`` check it."""

import json
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from packaging.version import Version

from agent.cli.bundles.wheel_locking import LockedWheels, locked_wheels
from agent.cli.bundles.wheel_targets import WheelTarget, sites, this_machine
from agent.cli.models.code_bundling import open_blobs
from agent.cli.models.formats.model_format import ModelFormat, PreparedModel, Push
from agent.cli.models.model_files import opened
from agent.cli.models.push_documents import blobs_in, has_other_bytes
from agent.cli.models.push_options import PushOptions
from agent.cli.shared.model_queries import list_versions
from agent.cli.shared.output import clean
from agent.cli.shared.reporting import current_reporter, note
from agent.drivers.model_files.table_file_detection import table_library
from agent.drivers.processes.converter_process import run_converter
from agent.drivers.system.extras import install_advice
from agent.drivers.system.installed_packages import version_of
from agent.features.tables.cli.mlflow_folder import is_mlflow_folder, unwrap_mlflow
from agent.features.tables.cli.table_files import read_provenance
from agent.features.tables.cli.table_options import TablePushOptions, list_lasting_options, must_repeat
from agent.features.tables.cli.table_packages import (
    bundle_code,
    complete_versions,
    find_installed,
    list_needs,
    needs_of_this_machine,
    read_stated_versions,
    unpack_others,
)
from agent.foundation.errors import AtollError, UsageError
from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.bundles.fitted_files import ANSWERS_UNCHECKED, LAYOUT, SAVED_MODEL
from agent.logic.bundles.missing_packages import lacking
from agent.wire.model_kinds import LIBRARY, ONNX

CONVERTER: Final = "agent.features.tables.workers.push_check"
TIMEOUT_S: Final = 1800.0
"""A large forest takes minutes; a damaged tree may loop for ever."""
FIRST_WITH_SHARES: Final = Version("1.4")
"""Before this version of scikit-learn, the leaves of trees count rows. Later ones take the counts for probabilities."""
USE_COMMAND: Final = "push it with the command: atoll model push FILE --name NAME"
ONLY_INSTALLED: Final = "the web UI runs only the packages that are installed at this site"
KEPT_FROM_0_5: Final = (
    "atoll: this version stays as an earlier release has published it;"
    " push it under a new version for the library's exact labels and digits"
)
PROVE_VERSION: Final = "give --wheels with that version, or --rows and --answers to check the installed one"


def _unwrap(options: PushOptions, stack: ExitStack) -> PushOptions:
    if options.upstream is None and is_mlflow_folder(options.file):
        return stack.enter_context(unwrap_mlflow(options))
    return options


def _prepare(push: Push) -> PreparedModel:
    library, target = table_library(push.options.file), sites(push.client)
    options = push.options
    prepare = partial(prepare_table, options, library, may_run_code=push.may_run_code, target=target)

    def is_refused(model: PreparedModel) -> bool:
        return has_other_bytes(push.client, options, [file.digest() for file in model.files])

    prepared = push.stack.enter_context(prepare())
    if options.version is not None and is_refused(prepared):
        with suppress(UsageError):
            former = push.stack.enter_context(prepare(is_as_of_0_5=True))
            if not is_refused(former):
                note(KEPT_FROM_0_5)
                return former
    if prepared.facts["finds_clusters"] and not (options.confirm_tensors or options.get(TablePushOptions).classes):
        _check_clusters_are_known(push, prepared)
    return prepared


def _check_clusters_are_known(push: Push, model: PreparedModel) -> None:
    """Unlike other classes, a cluster's number tells nothing, so no site could notice that it has moved."""
    published = {blobs_in(row) for row in list_versions(push.client, push.options.name)}
    if published and tuple(file.digest() for file in model.files) not in published:
        raise UsageError(
            f"the classes of this version of {push.options.name} may mean other groups than before",
            why="every fit numbers its clusters anew",
            mend="name them with --classes, or give --confirm-tensors if the applications are ready for these numbers",
        )


def read_missing(given: Any) -> float | None:
    """Read ``--missing``."""
    try:
        return None if given is None else float(given)
    except (TypeError, ValueError):
        raise UsageError(f"--missing has {given!r:.80}", mend="give a number, as in --missing=-999") from None


def describe_library(facts: Mapping[str, Any]) -> list[str]:
    """Return the lines on a model that is not converted, from ``PreparedModel.facts``."""
    approval = "sites that lack these get them with the model, and have to approve them once"
    if facts["has_code"]:
        approval = "it has code, which other sites have to approve"
    return [
        f"its library serves it, not ONNX Runtime: {facts['reason']}",
        f"it needs {', '.join(facts['packages'])}; {approval}",
    ]


def describe_unchecked(unchecked: Sequence[str]) -> str:
    """Return the warning for what a push could not check."""
    return f"atoll: not checked: {'; '.join(unchecked)}. Give --rows and --answers, or rows= in Python, to check that"


@contextmanager
def prepare_table(
    options: PushOptions,
    library: str,
    *,
    may_run_code: bool = True,
    target: WheelTarget | None = None,
    is_as_of_0_5: bool = False,
) -> Iterator[PreparedModel]:
    """Check the file, say how it is served, and open what is to be published.

    Without ``may_run_code``, it runs only the packages that are installed here. For ``is_as_of_0_5``, see
    ``TableOptions``.

    Raises:
        UsageError: sites would not answer as the library that saved it does.
    """
    own = options.get(TablePushOptions)
    if own.answers and not own.rows:
        raise UsageError("--answers needs --rows", mend="give the rows that these are the predictions for")
    with ExitStack() as stack:
        yield _Preparation(
            options, library, target, stack, may_run_code=may_run_code, is_as_of_0_5=is_as_of_0_5
        ).prepare()


class _Preparation:
    """The steps of ``prepare_table``."""

    def __init__(
        self,
        options: PushOptions,
        library: str,
        target: WheelTarget | None,
        stack: ExitStack,
        *,
        may_run_code: bool,
        is_as_of_0_5: bool,
    ) -> None:
        self._options = options
        self._own = options.get(TablePushOptions)
        self._library = library
        self._target = target
        self._stack = stack
        self._what = f"{options.file} cannot be served"
        self._may_run_code = may_run_code
        self._is_as_of_0_5 = is_as_of_0_5
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="atoll-")))
        provenance = read_provenance(options.file, library)
        self._types = provenance.types
        self._versions = provenance.versions | read_stated_versions(self._own.saved_with or ())
        self._bundle = self._make_bundle(self._versions)
        self._wheels: LockedWheels | None = None

    def prepare(self) -> PreparedModel:
        result = self._check()
        if "why" in result:
            raise UsageError(self._what, why=clean(result["why"]), mend=clean(result["mend"]))
        report = result.pop("report")
        result["packages"] = self._bundle.needs
        if result["runtime"] == ONNX.name:
            files = self._stack.enter_context(opened(self._folder / "model.onnx"))
            prepared = PreparedModel(ONNX, files, facts=result)
        else:
            self._check_may_run(lacking(self._bundle.needs, version_of))  # the site is going to try it
            fitted = {SAVED_MODEL: self._options.file.read_bytes(), LAYOUT: (self._folder / LAYOUT).read_bytes()}
            blobs = self._stack.enter_context(open_blobs(self._bundle, self._wheels or self._lock_wheels(), fitted))
            prepared = PreparedModel(LIBRARY, blobs, facts=result | {"has_code": self._bundle.has_code})
            report += describe_library(prepared.facts)
        is_reported = self._is_as_of_0_5 or self._options.client_options is not None  # by a first check or the client
        if not is_reported:
            current_reporter().finding("\n".join(map(clean, report)))
            if result["unchecked"]:
                note(clean(describe_unchecked(result["unchecked"])))
        return prepared

    def _make_bundle(self, versions: Mapping[str, str]) -> CodeBundle:
        return bundle_code(list_needs(self._library, versions), self._own.code, self._types, self._own.trust or ())

    def _check_may_run(self, lacked: str) -> None:
        if lacked and not self._may_run_code:
            raise UsageError(ONLY_INSTALLED, why=f"it lacks {clean(lacked)}", mend=USE_COMMAND)

    def _lock_wheels(self) -> LockedWheels:
        return self._stack.enter_context(
            locked_wheels(self._bundle.needs, self._options.wheels, is_library=True, target=self._target)
        )

    def _find_lacking(self) -> str:
        return lacking(self._bundle.needs, lambda name: find_installed(name.removesuffix("-cpu")) or None)

    def _check(self) -> dict[str, Any]:
        """Check the model with the versions that saved it, or else with the installed ones."""
        lacked = self._find_lacking()
        if not lacked:
            return self._run_check()
        try:
            self._check_may_run(lacked)
            note(f"atoll: fetching what this machine lacks for the model: {clean(lacked)}")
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
        if (self._target or sites()) == this_machine():
            return unpack_others(self._bundle.needs, of_sites)
        needs = needs_of_this_machine(self._bundle.needs)
        with locked_wheels(needs, self._options.wheels, is_library=True, target=this_machine()) as wheels:
            return unpack_others(needs, wheels)

    def _check_with_installed(self, obstacle: str) -> dict[str, Any]:
        others = {name: saved for name, saved in self._versions.items() if saved not in ("", find_installed(name))}
        named = " and ".join(f"version {version} of {name}" for name, version in others.items())
        note(f"atoll: trying the installed packages instead, because {clean(obstacle)}")
        self._what = f"{self._options.file} cannot be served without {named}, which saved it"
        has_trees = any(name.endswith("TreeClassifier") for name in self._types)
        if has_trees and "scikit-learn" in others and Version(others["scikit-learn"]) < FIRST_WITH_SHARES:
            raise UsageError(self._what, why="later versions misread its trees", mend="give --wheels with that version")
        # A version may read another's file without an error and yet predict something else, as with DART's weights.
        if not self._own.answers:
            raise UsageError(self._what, why="another version may respond differently", mend=PROVE_VERSION)
        result = self._run_check()
        if "why" in result:
            return result | {"mend": result["mend"] or PROVE_VERSION}
        return result

    def _run_check(self, *, packages: Path | None = None) -> dict[str, Any]:
        own = self._own
        stated = {name: getattr(own, name) for name in ("columns", "classes", "target", "types", "runtime")}
        stated = {name: value for name, value in stated.items() if value}
        stated |= {"categories": dict(own.categories or ()), "missing": read_missing(own.missing)}
        stated["is_as_of_0_5"] = self._is_as_of_0_5
        order: dict[str, Any] = {"options": stated}
        for name, path in (("rows", own.rows), ("answers", own.answers), ("packages", packages)):
            order[name] = str(path.resolve()) if path else ""
        (self._folder / "bundle").write_bytes(self._bundle.packed())
        given = json.dumps(order).encode()
        done = run_converter(
            CONVERTER, self._library, self._options.file, folder=self._folder, limit_s=TIMEOUT_S, stdin=given
        )
        if done.failure:
            mend = "save it again, or name the versions that saved it with --saved-with"
            raise UsageError(self._what, why=clean(done.reason.partition(" Stack trace:")[0]), mend=mend)
        result: dict[str, Any] = json.loads(done.output)
        if ANSWERS_UNCHECKED in result.get("unchecked", ()):
            unknown = [name for name, version in self._versions.items() if not version]
            result["unchecked"] += [f"which version of {name} saved it" for name in unknown]
        return result


FORMAT: Final = ModelFormat(
    recognizes=lambda options: bool(table_library(options.file)),
    prepare=_prepare,
    unwrap=_unwrap,
    takes_wheels=True,
    options=TablePushOptions,
    why_refused="it is for the files of XGBoost, LightGBM, CatBoost and skops",
    list_lasting_options=list_lasting_options,
    must_repeat=must_repeat,
)
