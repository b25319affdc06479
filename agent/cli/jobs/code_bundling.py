"""Makes the bundle of a job's own code from the author's file or folder.

``agent.cli.bundles.source_files`` reads the files.
"""

from dataclasses import replace
from pathlib import Path

from agent.cli.bundles.predict_detection import has_predict
from agent.cli.bundles.source_files import Advice, compile_sources, main_file, pack_sources, read_sources
from agent.cli.jobs.code_recipes import find_code_recipe
from agent.cli.jobs.train_signature import check_train
from agent.foundation.errors import UsageError
from agent.logic.bundles.code_bundle import CodeBundle, parse_bundle, words
from agent.logic.federation.job_spec import JobSpec
from agent.logic.training import built_in_metrics
from agent.logic.training.code_report_filter import COMPUTED

ADVICE = Advice(
    missing="`code` is a path relative to the job file's directory",
    large="data belongs in the sites' datasets, not in the code",
    unreadable="save text as UTF-8 and tensors with safetensors.torch.save_file; move other files elsewhere",
)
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
    kept_statistics = filter(Path.is_file, job_file.parent.glob("*.statistics.json"))
    files = read_sources(path, ADVICE, besides=(job_file, *kept_statistics))
    bundle = spec.bundle(main_file(path, files, ("main.py",), "Model, train and evaluate"), files)
    pack_sources(path, bundle)  # refuses a bundle that is too large to be looked at
    compile_sources(bundle.files, "submit the job again")
    main = next(file for file in bundle.files if file.path == bundle.main)
    bundle = replace(bundle, has_predict=has_predict(main, bundle.files, spec.predict))
    _check(spec, bundle)
    if check_train(spec, bundle):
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
            f"{'publish_base' if spec.publish_base else 'publish_as'} does not go with predict",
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
