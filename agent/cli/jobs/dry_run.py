"""``atoll job try``: the whole job on this machine, before it is submitted.

Errors and output of the job's code are shown in full, because the data is the author's own.
"""

import argparse
import asyncio
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from agent.cli.bundles.wheel_locking import LockedWheels, locked_wheels, wheels_folder
from agent.cli.datasets.push import read_sharding_options
from agent.cli.datasets.queries import read_dataset
from agent.cli.jobs.adapter_base import AdapterBaseChecks
from agent.cli.jobs.base_model_checks import prepared_base
from agent.cli.jobs.checks_without_data import LOGS, check_without_data
from agent.cli.jobs.code_bundling import make_bundle
from agent.cli.jobs.code_recipes import find_code_recipe, lost_classes, with_recipe_name
from agent.cli.jobs.dry_run_dataset import DryRunDataset
from agent.cli.jobs.dry_run_simulation import NO_DIGEST, TRIAL_LIMITS, DryRunRound, JobDryRun, SiteFailed
from agent.cli.jobs.fine_tuned_folder import NO_ROOM_TO_MERGE, has_only_adapter, unpack_folder
from agent.cli.jobs.job_residency import settle_residency
from agent.cli.jobs.metrics_formatting import listed, note_on, number
from agent.cli.jobs.model_use import about_answers, model_use, names_in
from agent.cli.jobs.portability import column_problems, read_columns, time_series_hint, unnamed_packages
from agent.cli.jobs.privacy_steps import NoiseReport, PrivacySteps
from agent.cli.jobs.replaced_version import ReplacedVersion, replaced_version
from agent.cli.jobs.start_matching import match_start
from agent.cli.jobs.start_parameters import prepared_start
from agent.cli.jobs.submit import FILE_BYTES_MAX
from agent.cli.jobs.train_signature import takes_run
from agent.cli.jobs.training_formatting import ended_before_epochs
from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.context_choice import DEFAULT_SOCKET
from agent.cli.shared.model_queries import list_versions
from agent.cli.shared.output import print_json, size
from agent.cli.shared.result_folder import ABOUT, FINE_TUNED
from agent.cli.shared.text_files import read_text
from agent.drivers.model_files.residency_labels import label_graph, label_tensors, whole_file
from agent.drivers.system.extras import require
from agent.drivers.system.feature_registry import load_part
from agent.drivers.system.installed_packages import version_of
from agent.drivers.training.job_files import parse_job_file
from agent.foundation.check_result import CheckResult
from agent.foundation.errors import AtollError, NotFound, Unreachable, UsageError
from agent.foundation.ids import JobId
from agent.foundation.toml_reading import parse_toml
from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.bundles.column_kinds import caveat_warnings, unused_rows_warning
from agent.logic.bundles.missing_packages import lacking
from agent.logic.bundles.notation import parse_notation
from agent.logic.datasets.index import DatasetIndex
from agent.logic.federation.job_spec import JobSpec
from agent.logic.federation.rounds.publication_check import (
    ONLY_GUESSES,
    REFUSES_ROWS,
    check_learning,
    explain_untrained,
    refuses_more_rows,
)
from agent.logic.federation.state.job_register_transitions import Evaluation, blob_digest, evaluation
from agent.logic.federation.state.metric_averaging import measured
from agent.logic.training.code_report_filter import MAYBE_FITTED_TO_BATCH
from agent.logic.training.shard_selection import shared_data_of, validation_positions
from agent.logic.training.trainer_messages import LocalData
from agent.wire.catalog_documents import Job, ModelVersion
from agent.wire.training_work import NO_WORK, WorkTotals

PRINTED_CHARS_MAX = 20_000
"""If the code has printed more, only the end is shown."""
COLUMN = 10
HOLDOUT = 0.1
SERVED = {
    "language": "merged language model with 8 bits",
    "pipeline": "merged text classifier",
    "adapter": "LoRA adapter",
}
ACROSS_ROWS = (
    "computes across rows: what it makes of a row depends on other rows, as with a fitted scaler, a mean for empty"
    " cells, or codes for the values that occur. That differs at each site and on the held-out rows, "
    "and it is missing in"
    " the model, which will do worse than reported. Instead, "
    "use the statistics of all sites (docs/train/statistics.md),"
    " nn.BatchNorm1d as the model's first layer or constants, list categories under classes in the job file, "
    "and give texts a fixed tokenizer."
)
MIXES_ROWS = (
    "the model's prediction for a row depends on the other rows of its batch, so single requests may get worse"
    " predictions than reported. Look for a mean over dimension 0 in forward, BatchNorm with"
    " track_running_stats=False, and an RNN or transformer layer without batch_first=True."
)
REFUTED = (
    "requests would not get the predictions that evaluate has, so the model is published without their names. "
    "Move what load and"
    " evaluate do around the model into predict(model, inputs) (docs/train/predict.md)."
)
LOAD_UNCHECKED = (
    "could not find out whether load computes across rows; make sure that it converts each row by itself"
    " (docs/train/datasets.md, Preprocessing)"
)


@dataclass(slots=True)
class _Results:
    """What the command has found out."""

    replaced: ReplacedVersion = field(default_factory=ReplacedVersion)
    is_detector: bool = False
    samples: list[int] = field(default_factory=list)
    rounds: list[DryRunRound] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    cost: NoiseReport | None = None
    served_rows: str = ""
    """As ``Findings.rows``."""


def try_job(args: argparse.Namespace) -> int:
    """Run the job at simulated sites; 1 if it fails, or would fail in a cluster."""
    file = Path(args.file)
    text = read_text(file, FILE_BYTES_MAX)
    raw = parse_toml(text, args.file)
    spec = written = parse_job_file(raw, text)
    if args.rounds and not spec.evaluate_only:
        spec = replace(spec, rounds=args.rounds)
    if not args.data.exists():
        raise UsageError(f"there is no {args.data}", mend="name a file or directory with sample data")
    code = make_bundle(spec, file) if spec.code else None
    require("train", "a job cannot be tried here", ("torch", "safetensors"))
    spec = replace(spec, residency=_find_residency(args, spec, code, is_given="residency" in raw))
    served_base = _find_served_base(args, spec, file) if spec.publish_base else None
    notation = int(parse_notation(args.decimal or "", args.dates or ""))
    holdout = HOLDOUT if args.holdout is None else args.holdout
    sample = LocalData(str(args.data.resolve()), args.query, holdout, notation=notation)
    if code is not None and spec.statistics:
        code = load_part(PrivacySteps)().add_statistics_of_sample(code, spec, file, sample)
    # The simulated sites have the packages of this machine.
    needs = spec.needs if lacking(spec.needs, version_of) else ()
    with (
        prepared_start(spec, file, lambda: admin_client(args)) as start,
        prepared_base(spec, file, code) as (packed, base),
        locked_wheels(needs, wheels_folder(spec, file)) as wheels,
        _shared_dataset(spec, args) as shared,
    ):
        if shared is not None and packed is not None and (recipe := find_code_recipe(spec)):
            columns = {column.name: column.kind for column in shared.contents.columns}
            recipe.check_dataset(spec, packed, columns, shared.contents.sequence)
        if served_base is not None and packed is not None and base is not None:
            load_part(AdapterBaseChecks)().check_fit(served_base, check_without_data(spec, packed, base.path).adapter)
        if start is not None:
            match_start(start, packed, base, lambda: admin_client(args))
        bundle = packed and replace(packed, wheels=wheels.lock)
        if bundle is not None:
            spec = spec.with_code(blob_digest(bundle.packed()))
        if spec.regions and spec.privacy.secure_sum:  # the sites of a region share their noise
            spec = replace(spec, sites_min=spec.region_sites_min)
        if spec.regions and not args.json:
            print("regions are not simulated: all sites are averaged together")
        job = with_recipe_name(replace(spec, start="").job(identifier=JobId(spec.name), committee=()), written)
        replaced = _replaced(args, spec, raw, has_predict=code is not None and code.has_predict)
        job = replace(job, contract=replaced.contract, takes_run=takes_run(code), labels_results=bool(job.residency))
        base_path, start_path = base.path if base else None, start.path if start else None
        sample = sample if shared is None else shared_data_of(job)
        return asyncio.run(_try(job, bundle, base_path, wheels, sample, args, start_path, replaced, shared))


@contextmanager
def _shared_dataset(spec: JobSpec, args: argparse.Namespace) -> Iterator[DryRunDataset | None]:
    """Cut ``--data`` into shards if the job names a shared dataset."""
    options = read_sharding_options(args)
    if not spec.shared_name:
        if flag := next((name for name, value in asdict(options).items() if value), ""):
            why = f"the job reads each site's own dataset {spec.dataset!r}"
            raise UsageError(f"--{flag.replace('_', '-')} is for a shared dataset", why=why, mend="leave it out")
        yield None
        return
    if flag := next((name for name in ("query", "decimal", "dates") if getattr(args, name)), ""):
        raise UsageError(f"--{flag} is not for a shared dataset", mend="leave it out")
    with tempfile.TemporaryDirectory(prefix="atoll-try-") as scratch:
        yield DryRunDataset(args.data, replace(options, holdout=args.holdout), Path(scratch))


def _find_residency(
    args: argparse.Namespace, spec: JobSpec, code: CodeBundle | None, *, is_given: bool
) -> tuple[str, ...]:
    """Return the residency that the submitted job would have. Most jobs need no site for that.

    Raises:
        UsageError: only a site knows it, and none responds.
    """
    if args.out is None:  # no file is kept
        return spec.residency
    try:
        client = admin_client(args)
    except AtollError:
        client = AdminClient(DEFAULT_SOCKET)  # fails only if it is asked
    dataset = None
    if spec.shared_name:
        with suppress(Unreachable, NotFound):  # a trial may come before the push, and reads only ``--data``
            dataset = read_dataset(client, spec.shared_name)
    try:
        return settle_residency(client, spec, Path(args.file), code, dataset, is_given=is_given)
    except Unreachable as error:
        raise UsageError(
            "only a site can tell which residency the result inherits from start, base or code",
            why=error.what,
            mend="run the command at a site or with a login, or leave out --out",
        ) from None


def _find_served_base(args: argparse.Namespace, spec: JobSpec, file: Path) -> ModelVersion | None:
    """Return the job's ``publish_base``; None if no site answers, because a trial needs none."""
    try:
        client = admin_client(args)
        list_versions(client, spec.publish_base.partition(":")[0])
    except AtollError as error:
        print(f"atoll: the adapter is not compared with {spec.publish_base}: {error.what}", file=sys.stderr)
        return None
    return load_part(AdapterBaseChecks)().find_base(client, spec, file)


def _replaced(args: argparse.Namespace, spec: JobSpec, raw: dict[str, Any], *, has_predict: bool) -> ReplacedVersion:
    try:
        return replaced_version(admin_client(args), spec, raw, has_predict=has_predict)
    except AtollError as error:  # a trial needs no site
        if spec.publish and (spec.repeat or args.config or args.socket):
            print(f"atoll: not compared with a served version of {spec.publish!r}: {error.what}", file=sys.stderr)
        return ReplacedVersion()


async def _try(
    job: Job,
    bundle: CodeBundle | None,
    base: Path | None,
    wheels: LockedWheels,
    sample: LocalData,
    args: argparse.Namespace,
    start: Path | None,
    replaced: ReplacedVersion,
    shared: DryRunDataset | None,
) -> int:
    results = _Results(replaced, bundle is not None and bundle.is_detector)
    with tempfile.TemporaryDirectory(prefix="atoll-try-") as scratch:
        gpu = 0 if args.gpu else -1
        limits = replace(TRIAL_LIMITS, may_use_nccl=args.allow_nccl, may_compile=args.allow_compile)
        trial = JobDryRun(job, bundle, base, wheels.path, sample, args.sites, Path(scratch), start, gpu, shared, limits)
        try:
            await _train(trial, results, job, getattr(args, "on_round", lambda *_: None), as_json=args.json)
            _show_printed(trial, 0)
            results.warnings = await _warnings(trial) + lost_classes(bundle, replaced)
            _check_work(trial, results, job, is_shortened=bool(args.rounds))
            if job.privacy.epsilon and not job.evaluate_only:
                await _compare_without_noise(trial, results, job, as_json=args.json)
            if not job.evaluate_only:
                if job.publish or not trial.kind:
                    await _export(trial, results, publish=job.publish, as_json=args.json)
                results.warnings += _foresee_hold(job, results, trial.best)
                if args.out is not None or (trial.kind and not job.publish):
                    await _export_folder(trial)
            if args.out is not None and trial.files:
                _copy_results(trial, args.out, job.result_label)
        except SiteFailed as failed:
            _show_printed(trial, failed.site)
            problems = [] if bundle is None or shared else column_problems(await read_columns(sample), bundle)
            reason = str(failed.error).removesuffix(LOGS)
            raise UsageError(
                f"the job fails at site {failed.site + 1} of {args.sites}", why="\n".join([reason, *problems])
            ) from None
        finally:
            await trial.close()
        if bundle is not None:
            results.problems += unnamed_packages(bundle)
        if bundle is not None and shared is None:  # all sites have the columns of a shared dataset
            columns = await read_columns(sample)
            results.problems += column_problems(columns, bundle)
            if hint := time_series_hint(columns, bundle):
                print(f"atoll: {hint}", file=sys.stderr)
        _conclude(trial, job, results, args)
    return 1 if results.problems else 0


async def _train(
    trial: JobDryRun, results: _Results, job: Job, on_round: Callable[[int, int, str], None], *, as_json: bool
) -> None:
    """``on_round`` draws the progress bar of ``agent.client``."""
    on_round(0, job.rounds, "")
    results.samples = [*await trial.samples()]
    if not as_json:
        print(*filter(None, _describe_sites(job, results.samples, trial.index)), sep="\n")
    async for tried in trial.rounds():
        results.rounds.append(tried)
        on_round(tried.round, job.rounds, listed(dict([*measured(tried.metrics).items()][:1])))
        if not as_json:
            _show_round(tried, is_first=len(results.rounds) == 1)
    if trial.index is not None:
        results.samples = [_count_used(results.rounds, site) for site in range(len(results.samples))]
    if trial.means and not as_json:
        print(note_on([*trial.means]))
    if job.is_split and results.rounds[-1].totals != NO_WORK and not as_json:
        print(_describe_work(results.rounds[-1].totals))
    # So many steps take as long with all the data. With epochs, the last round may have fewer.
    if job.round_steps and trial.training_s and not (trial.is_complete or as_json):
        print(
            f"the last round's training took {trial.training_s:.1f} s; for sites like this machine,"
            f" `atoll job submit --dry-run --train-seconds {trial.training_s:.3f}` estimates a round"
        )


def _check_work(trial: JobDryRun, results: _Results, job: Job, *, is_shortened: bool) -> None:
    """Note if the job has trained or evaluated nothing, or less than its file asks for."""
    last = results.rounds[-1]
    if why := explain_untrained(job, last.totals, last.metrics):
        results.problems.append(f"the result is of no use: {why}; check the data, and what is held out")
    if job.passes and not (trial.is_complete or is_shortened) and last.round == job.rounds:
        results.warnings.append(ended_before_epochs(job.rounds, last.totals.passes, job.passes))


def _foresee_hold(job: Job, results: _Results, best: Evaluation | None) -> list[str]:
    """Name the checks that the trial's model fails. The real job has other rows, so that is no certain problem."""
    if not job.publish or job.publish_if_worse:
        return []
    last = results.rounds[-1]
    result = best if job.patience and best is not None else evaluation(last.round, NO_DIGEST, last.metrics)
    learning = check_learning(job, result, 0.0)
    causes = [f"{ONLY_GUESSES}: {learning.reason}"] if learning.result == CheckResult.FAILED else []
    if refuses_more_rows(results.served_rows, None):
        causes.append(REFUSES_ROWS)
    return [f"a cluster would hold back a model like this one, because {why}" for why in causes]


def _describe_sites(job: Job, samples: list[int], index: DatasetIndex | None) -> list[str]:
    """Say what the sites train and evaluate on; some lines may be empty."""
    sites, units = len(samples), "persons" if job.privacy.group_column else "samples"
    held_out = 0 if index is None else sum(map(len, validation_positions(index, job).values()))
    if job.evaluate_only:
        return [f"{sites} sites evaluate on {f'the same {held_out:,}' if held_out else 'their'} held-out samples"]
    data = f"train on {', '.join(map(str, samples))} {units}"
    if index is not None:
        data = f"share {index.samples('train'):,} samples, and evaluate on the same {held_out:,} others"
    return [f"{sites} sites {data}", _sampling(job.sites_per_round, sites), _too_few_sites(job, sites)]


def _count_used(rounds: list[DryRunRound], site: int) -> int:
    return sum(dict(zip(tried.sites, tried.samples, strict=True)).get(site, 0) for tried in rounds)


def _describe_work(totals: WorkTotals) -> str:
    counts = {"steps": totals.steps, "samples": totals.samples, "tokens": totals.tokens}
    passes = [f"{totals.passes:.3g} epochs"] if totals.passes else []
    return f"trained: {', '.join([*(f'{count:,} {unit}' for unit, count in counts.items() if count), *passes])}"


async def _compare_without_noise(trial: JobDryRun, results: _Results, job: Job, *, as_json: bool) -> None:
    reached, exact = results.rounds[-1].metrics, await trial.without_noise(len(results.rounds))
    privacy = load_part(PrivacySteps)()
    results.cost = privacy.report_noise(job, min(results.samples), measured(reached), measured(exact))
    if not as_json:
        print(*results.cost.lines(), sep="\n")
    results.warnings += privacy.list_warnings(job)


def _sampling(sites_per_round: int, sites: int) -> str:
    """What ``sites_per_round`` means for this trial; empty if the job has none."""
    if sites_per_round >= sites:
        return f"all train in each round, as sites_per_round is {sites_per_round}; --sites adds more"
    return f"each round samples {sites_per_round} of them, and all evaluate it" if sites_per_round else ""


def _too_few_sites(job: Job, sites: int) -> str:
    """Say why a trial with so few sites gives another result than a cluster; empty if their number does not matter."""
    shares_noise = job.privacy.secure_sum and job.privacy.is_enforced
    if sites >= job.sites_min or not (job.robust_rule or shares_noise):
        return ""
    what = "the rule" if job.robust_rule else "each site's share of the noise"
    return f"{what} is made for at least {job.sites_min} sites; add --sites {job.sites_min}"


def _show_round(one: DryRunRound, *, is_first: bool) -> None:
    known = measured(one.metrics)
    if is_first:
        print("round", *(f"{name:>{COLUMN}}" for name in known), f"{'time':>{COLUMN}}")
    values = (f"{number(value):>{max(COLUMN, len(name))}}" for name, value in known.items())
    print(f"{one.round:>5}", *values, f"{one.took_s:>{COLUMN - 2}.1f} s", flush=True)


async def _warnings(trial: JobDryRun) -> list[str]:
    """What may make the model wrong although the job runs."""
    report, verdict = await trial.report(), await trial.check_load()
    found = [*caveat_warnings(report.columns)] if report is not None else []
    for site, of_site in enumerate(await trial.reports()):
        if of_site is not None and (unused := unused_rows_warning(of_site)):
            found.append(f"site {site + 1} {unused}")
            if site:  # what the first has printed is always shown
                _show_printed(trial, site)
    if verdict == "unknown":
        print(f"atoll: {LOAD_UNCHECKED}", file=sys.stderr)
    if report is not None and report.is_load_dependent:
        return [MAYBE_FITTED_TO_BATCH, *found]
    function = {"dependent": "load", "in evaluate": "evaluate"}.get(verdict)
    return [f"{function} {ACROSS_ROWS}", *found] if function else found


async def _export(trial: JobDryRun, results: _Results, *, publish: str, as_json: bool) -> None:
    try:
        made = await trial.export()
    except SiteFailed as failed:
        if publish:
            what = "cannot be published" if trial.kind else "has no ONNX model, and cannot be published"
            results.problems.append(f"the result {what}: {failed.error}")
        else:
            print(f"atoll: no model.onnx: {failed.error}", file=sys.stderr)
        return
    names = None if trial.kind else names_in(made.path)
    results.warnings += (differences := results.replaced.warnings(names, trial.kind))
    results.warnings += results.replaced.route_warnings(names) + [MIXES_ROWS] * made.mixes_rows
    if trial.kind and not as_json:
        served = "detector" if results.is_detector else SERVED[trial.kind]
        print(f"{served}: {size(made.path.stat().st_size)}, and agrees with the trained one at each site")
    elif not as_json:
        model_size = size(trial.files["model.onnx"].stat().st_size)
        original = "the trees" if trial.has_trees else "PyTorch"
        print(
            f"ONNX model: {model_size}, differs from {original} by {made.error_max:.0e} of its outputs, "
            "and reaches these metrics"
        )
        if names is not None:
            print(model_use(names))
        if results.replaced.contract and not differences:
            print(results.replaced.kept(names), *results.replaced.choices(names), sep="\n")
    results.served_rows = made.rows
    if trial.is_refuted:
        results.warnings.append(REFUTED)
    if not as_json:
        for line in about_answers(made.answers, made.rows, trial.answered_by):
            print(line)


async def _export_folder(trial: JobDryRun) -> None:
    try:
        await trial.export_folder()
    except SiteFailed as failed:
        print(f"atoll: no {FINE_TUNED}: {failed.error}", file=sys.stderr)


def _copy_results(trial: JobDryRun, folder: Path, residency: tuple[str, ...]) -> None:
    """Copy the results, with the label that those of a real job have.

    Raises:
        UsageError: the folder cannot be written, or has the result of a real job.
    """
    if (folder / ABOUT).exists():
        raise UsageError(f"{folder} holds the result of a job", mend="name another directory")
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for name, path in trial.files.items():
            if name == FINE_TUNED:  # the trainer has labelled its files
                unpack_folder(path, folder / name)
            else:
                _copy_with_label(path, folder / name, residency)
        if FINE_TUNED in trial.files and has_only_adapter(folder / FINE_TUNED):
            print(f"atoll: no merged model: {NO_ROOM_TO_MERGE}", file=sys.stderr)
    except OSError as error:
        raise UsageError(f"cannot write to {folder}", why=str(error), mend="name another directory") from None


def _copy_with_label(path: Path, target: Path, residency: tuple[str, ...]) -> None:
    content = whole_file(path)
    if residency:
        content = label_graph(path, residency) if target.suffix == ".onnx" else label_tensors(content, residency)
    with content.open() as source, target.open("wb") as copy:
        shutil.copyfileobj(source, copy)


def _show_printed(trial: JobDryRun, site: int) -> None:
    if text := trial.printed(site)[-PRINTED_CHARS_MAX:].strip():
        print(f"--- printed at site {site + 1}\n{text}\n---", file=sys.stderr)


def _describe_criterion(best_by: str, metrics: list[str]) -> str:
    """Say what selects the best round, such as ``highest auc``. ``best_by``: the job's ``best``."""
    best_by = best_by or ("accuracy" if "accuracy" in metrics else "-loss" if "loss" in metrics else "-mse")
    return f"lowest {best_by[1:]}" if best_by.startswith("-") else f"highest {best_by}"


def _conclude(trial: JobDryRun, job: Job, results: _Results, args: argparse.Namespace) -> None:
    best, best_by = trial.best, "" if job.evaluate_only else job.best
    if args.json:
        print_json(
            {
                "samples": results.samples,
                "rounds": [
                    {
                        "round": tried.round,
                        "metrics": measured(tried.metrics),
                        "took_s": tried.took_s,
                        "sites": [site + 1 for site in tried.sites],
                        **({"samples": tried.samples, "totals": asdict(tried.totals)} if job.is_split else {}),
                    }
                    for tried in results.rounds
                ],
                "best": None if best is None else best.round,
                "problems": results.problems,
                "mean_over_sites": [*trial.means],
                "warnings": results.warnings,
                **({} if results.cost is None else {"privacy": results.cost.as_json()}),
            }
        )
        return
    if len(results.rounds) < job.rounds and not trial.is_complete:
        print(f"stopped early after round {len(results.rounds)} of {job.rounds} (patience = {job.patience})")
    if best is not None:
        criterion = _describe_criterion(job.best, [name for name, _ in best.all_metrics])
        print(f"the best round is {best.round}, with the {criterion}" + "; it is the result" * bool(job.patience))
    elif best_by:
        print(f"no round is the best: {best_by.removeprefix('-')!r} has no value; perhaps too few samples are held out")
    if args.out is not None and trial.files:
        print(f"{', '.join(trial.files)} are in {args.out}")
    for warning in results.warnings:
        print(f"\nWARNING: {warning}")
    if results.problems:
        print("\nThis will fail in a cluster:")
        for problem in results.problems:
            print(f"- {problem}")
    else:
        print(f"\nReady for a cluster: atoll job submit {args.file} --watch")
