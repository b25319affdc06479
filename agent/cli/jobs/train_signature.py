"""Compares the parameters of a job's ``train`` with the job file, without running the code."""

import ast
from pathlib import PurePosixPath

from agent.cli.shared.reporting import note
from agent.foundation.errors import UsageError
from agent.logic.bundles.code_bundle import CHECKPOINT, ROUND, RUN, CodeBundle, keyword_arguments
from agent.logic.federation.job_spec import JobSpec
from agent.logic.training.code_report_filter import NEEDS_RUN, OWN_LOOP, RUN_WITH_EPSILON

OWN_ARGUMENTS = 2
"""``train`` gets model and data first."""
ROUND_KEEPS_DEFAULT = "the argument round of train keeps its default; remove that to get the round's number"
NO_CHECKPOINTS = "a train that takes run gets no checkpoint"


def check_train(spec: JobSpec, bundle: CodeBundle) -> bool:
    """Refuse a ``train`` that cannot do what the job asks for; return whether it gets the round's number.

    Raises:
        UsageError: its arguments are not the job's, or the job has settings of the default training loop.
    """
    train = _find_definition(bundle, bundle.main, "train")
    if (written := train or _find_imported_train(bundle)) is not None:
        _check_run(spec, written, takes=takes_run(bundle))
    if train is None:
        return False
    if spec.correction == "scaffold":
        raise UsageError(OWN_LOOP, mend="leave out correction in the job file, or train in the code")
    if spec.precision != "float32":
        raise UsageError(
            "precision is for the default training, but the code defines its own train",
            mend="leave it out, and use torch.autocast in train",
        )
    given, (taken, needed) = spec.arguments, _parameters_of(train)
    if ROUND in {*taken} - needed - {*given}:
        note(f"atoll: {ROUND_KEEPS_DEFAULT}")
    what = ""
    if unknown := [] if train.args.kwarg else sorted({*given} - {*taken}):
        what = f"train does not take the argument {unknown[0]!r}"
    elif missing := sorted(needed - {*given, CHECKPOINT, ROUND, RUN}):
        what = f"the job has no value for the argument {missing[0]!r} of train"
    if what:
        raise UsageError(
            what,
            why=f"after model and data, it takes: {', '.join(taken) or 'nothing'}",
            mend="correct [arguments] in the job file",
        )
    return ROUND in needed - {*given}


def takes_run(bundle: CodeBundle | None) -> bool:
    """Return whether ``train`` needs the site's ``Run``. No such code could run with an earlier release."""
    if bundle is None:
        return False
    train = _find_definition(bundle, bundle.main, "train") or _find_imported_train(bundle)
    return train is not None and RUN in _parameters_of(train)[1] - {*keyword_arguments(bundle)}


def _check_run(spec: JobSpec, train: ast.FunctionDef, *, takes: bool) -> None:
    if not takes:
        if (spec.round_steps or spec.round_seconds) and not spec.shared_name:
            raise UsageError(NEEDS_RUN, mend="give run no default and no value in [arguments], or remove that key")
        return
    if spec.privacy.epsilon:
        raise UsageError(RUN_WITH_EPSILON, mend="remove the parameter run, and make the optimizer anew in each round")
    if CHECKPOINT in {*_parameters_of(train)[0]} - {*spec.arguments}:
        raise UsageError(
            NO_CHECKPOINTS,
            why="an interrupted round begins again, so that no sample is lost or used twice",
            mend="remove the parameter checkpoint, and keep rounds short with round_steps or round_seconds",
        )


def _parameters_of(function: ast.FunctionDef) -> tuple[list[str], set[str]]:
    """Return the parameters after model and data, and those of them that have no default."""
    arguments = function.args
    taken = [parameter.arg for parameter in (*arguments.posonlyargs, *arguments.args)][OWN_ARGUMENTS:]
    needed = {*taken[: max(0, len(taken) - len(arguments.defaults))]}
    for parameter, default in zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True):
        taken.append(parameter.arg)
        needed |= set() if default else {parameter.arg}
    return taken, needed


def _find_imported_train(bundle: CodeBundle) -> ast.FunctionDef | None:
    """Return a ``train`` that the main file imports from another, unless something may change its parameters."""
    statements = _statements_of(bundle, bundle.main)
    if _is_assigned(statements, "train"):
        return None
    for statement in reversed(statements):
        if isinstance(statement, ast.ImportFrom) and statement.module:
            for alias in statement.names:
                if (alias.asname or alias.name) == "train":
                    path = f"{PurePosixPath(*statement.module.split('.'))}.py"
                    found = _find_definition(bundle, path, alias.name)
                    is_replaced = _is_assigned(_statements_of(bundle, path), alias.name)
                    return None if found is None or found.decorator_list or is_replaced else found
    return None


def _is_assigned(statements: list[ast.stmt], name: str) -> bool:
    names = (node for statement in statements for node in ast.walk(statement) if isinstance(node, ast.Name))
    return any(node.id == name and isinstance(node.ctx, ast.Store) for node in names)


def _find_definition(bundle: CodeBundle, path: str, name: str) -> ast.FunctionDef | None:
    functions = (statement for statement in _statements_of(bundle, path) if isinstance(statement, ast.FunctionDef))
    return next((function for function in functions if function.name == name), None)


def _statements_of(bundle: CodeBundle, path: str) -> list[ast.stmt]:
    return next((ast.parse(file.content).body for file in bundle.files if file.path == path), [])
