"""Makes the bundle of a job's own code from the author's file or folder.

``agent.cli.bundles.source_files`` reads the files.
"""

import ast
from dataclasses import replace
from pathlib import Path

from agent.cli.bundles.predict_detection import has_predict
from agent.cli.bundles.source_files import Advice, compile_sources, main_file, pack_sources, read_sources
from agent.cli.jobs.code_recipes import find_code_recipe
from agent.cli.shared.reporting import note
from agent.foundation.errors import UsageError
from agent.logic.bundles.code_bundle import CHECKPOINT, ROUND, CodeBundle, SourceFile, parse_bundle, words
from agent.logic.federation.job_spec import JobSpec
from agent.logic.training import built_in_metrics
from agent.logic.training.code_report_filter import COMPUTED, OWN_LOOP

ADVICE = Advice(
    missing="`code` is a path relative to the job file's directory",
    large="data belongs in the sites' datasets, not in the code",
    unreadable="save text as UTF-8 and tensors with safetensors.torch.save_file; move other files elsewhere",
)
OWN_ARGUMENTS = 2
"""``train`` gets model and data first."""
ROUND_KEEPS_DEFAULT = "the argument round of train keeps its default; remove that to get the round's number"
DEFAULT_METRICS = COMPUTED - {"chance"}
"""Metrics of code without ``evaluate``."""


def make_bundle(spec: JobSpec, job_file: Path) -> CodeBundle:
    """The bundle of the code that ``job_file`` names.

    Raises:
        UsageError: the code is missing, too large, not Python, or has files that do not belong there.
    """
    if recipe := find_code_recipe(spec):
        return recipe.make_bundle(spec, job_file)
    path = job_file.parent / spec.code
    files = read_sources(path, ADVICE, besides=job_file)
    bundle = spec.bundle(main_file(path, files, ("main.py",), "Model, train and evaluate"), files)
    pack_sources(path, bundle)  # refuses a bundle that is too large to be looked at
    compile_sources(bundle.files, "submit the job again")
    main = next(file for file in bundle.files if file.path == bundle.main)
    bundle = replace(bundle, has_predict=has_predict(main, bundle.files, spec.predict))
    _check(spec, bundle)
    if _check_train(spec, main):
        bundle = replace(bundle, controls_rounds=True)
    return parse_bundle(pack_sources(path, bundle))  # as each site will


def _check(spec: JobSpec, bundle: CodeBundle) -> None:
    """Report mistakes in the source that would only show at the sites."""
    known = words(bundle)
    if "Model" not in known and "model" not in known:
        raise UsageError(
            f"{bundle.main} has no Model",
            mend="define a class Model, or a function model() that returns a torch.nn.Module",
        )
    if bundle.has_predict and spec.publish_as:
        raise UsageError(
            "publish_as does not go with predict",
            why="such a model only tokenizes, and runs no code of the job",
            mend="leave out one of them",
        )
    best = spec.best.removeprefix("-")
    has_built_in = bundle.has_predict or "evaluate" not in known or "targets" in known
    computed = built_in_metrics.NAMES if has_built_in else DEFAULT_METRICS
    if best and best not in computed and best not in known:
        raise UsageError(
            f"the code has no metric {best!r}, which `best` refers to",
            mend=(
                f'return it from evaluate, e.g. {{"{best}": 0.9}}; for built-in metrics, return the logits and targets'
            ),
        )


def _check_train(spec: JobSpec, main: SourceFile) -> bool:
    """If the main file defines ``train``, compare its arguments with the job's.

    Settings that only the default training loop uses are refused.

    Returns:
        Whether ``train`` gets the round's number.
    """
    given = spec.arguments
    functions = (statement for statement in ast.parse(main.content).body if isinstance(statement, ast.FunctionDef))
    train = next((function.args for function in functions if function.name == "train"), None)
    if train is None:
        return False
    if spec.correction == "scaffold":
        raise UsageError(OWN_LOOP, mend="leave out correction in the job file, or train in the code")
    if spec.precision != "float32":
        raise UsageError(
            "precision is for the default training, but the code defines its own train",
            mend="leave it out, and use torch.autocast in train",
        )
    taken = [parameter.arg for parameter in (*train.posonlyargs, *train.args)][OWN_ARGUMENTS:]
    needed = {*taken[: max(0, len(taken) - len(train.defaults))]}
    for parameter, default in zip(train.kwonlyargs, train.kw_defaults, strict=True):
        taken.append(parameter.arg)
        needed |= set() if default else {parameter.arg}
    if ROUND in {*taken} - needed - {*given}:
        note(f"atoll: {ROUND_KEEPS_DEFAULT}")
    what = ""
    if unknown := [] if train.kwarg else sorted({*given} - {*taken}):
        what = f"train does not take the argument {unknown[0]!r}"
    elif missing := sorted(needed - {*given, CHECKPOINT, ROUND}):
        what = f"the job has no value for the argument {missing[0]!r} of train"
    if what:
        raise UsageError(
            what,
            why=f"after model and data, it takes: {', '.join(taken) or 'nothing'}",
            mend="correct [arguments] in the job file",
        )
    return ROUND in needed - {*given}
