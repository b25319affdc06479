"""The changed defaults that depend on what a site's users do next, which no setting shows.

Each is listed if the cluster has something that it concerns. None is required, because none can be seen to be done.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from agent.config.layers import Layers
from agent.config.upgrade_steps import SiteContents, UpgradeStep
from agent.wire.catalog_documents import Job, ModelVersion
from agent.wire.documents.shared_dataset import SharedDataset
from agent.wire.documents.stream import Stream
from agent.wire.model_kinds import LIBRARY, ONNX

NAMES_SHOWN_MAX: Final = 8


def list_notices(layers: Layers, contents: SiteContents) -> list[UpgradeStep]:
    """Return the notices for a site with these settings and contents."""
    models = [body for body in contents.catalog if isinstance(body, ModelVersion) and not body.is_retired]
    jobs = [body for body in contents.catalog if isinstance(body, Job)]
    return [
        *_for_job_code(layers, contents, jobs),
        *_for_requests(models, jobs),
        *_for_pushes(models),
        *_for_training(layers, contents, jobs),
        *_for_streams(layers, contents),
        *_for_scripts(contents),
    ]


def _for_job_code(layers: Layers, contents: SiteContents, jobs: Sequence[Job]) -> Iterator[UpgradeStep]:
    """Only a loaded model tells whether it needs its job's code, and only the other sites whether they run that."""
    allowed = layers.settings.serving.code.allowed
    with_code = [job for job in jobs if job.publish and job.code and not job.publish_as]
    refused = [job for job in with_code if allowed == "none" or job.code not in contents.approved_code]
    if refused and allowed != "signers":
        yield UpgradeStep(
            "job-code",
            f"this site has not approved the code of {_name_some(job.publish for job in refused)}; if a model needs"
            " its job's code and no site runs that, /v2/models/M/available fails, and balancers stop sending requests",
            "if `atoll model status` shows a refused version that ends in -load, run `atoll code approve` at a site"
            " that serves it, even if applications send only tensors",
        )


def _for_requests(models: Sequence[ModelVersion], jobs: Sequence[Job]) -> Iterator[UpgradeStep]:
    if any(not model.kind.takes_text for model in models) or any(job.publish for job in jobs):
        yield UpgradeStep(
            "requests",
            "models refuse 12.500 between semicolons and misspelt categories, and put transparent images on white",
            "let clients send decimal=point or decimal=comma and exact categories; train again on such images",
        )
        yield UpgradeStep(
            "tensors",
            "once a version changes the meaning of its tensors, requests with tensors that name no version are refused",
            "adapt the applications, then run `atoll model confirm`",
        )
    if names := _name_some(model.name for model in models if model.kind.takes_text):
        yield UpgradeStep(
            "language-models",
            f"{names} refuse the features that their engine ignored, and requests that crash it",
            "compare what clients send with docs/reference/upgrade-notes.md; push models of vLLM and SGLang again",
        )


def _for_pushes(models: Sequence[ModelVersion]) -> Iterator[UpgradeStep]:
    if models:
        yield UpgradeStep(
            "pushes",
            "a push refuses a tabular model with open questions or an unavailable library version, a refitted"
            " clustering, and data files beside code; new versions get their declared types and FP64 outputs",
            "try each automated push; give --rows and --answers, and list data files in MANIFEST.in",
        )
    if any(model.kind in (ONNX, LIBRARY) for model in models):  # the catalog does not tell their library
        yield UpgradeStep(
            "lightgbm",
            "a stored model of LightGBM whose categories are numbers may have them on the wrong columns, and then"
            " keeps giving wrong predictions for JSON and CSV",
            "push such a model again with --categories, or with --rows as Parquet",
        )
    if names := _name_some(model.name for model in models if model.residency and model.golden):
        yield UpgradeStep(
            "smoke-tests",
            f"the smoke tests of {names} are still in the catalog, outside their residency",
            "upgrade the sites that serve them, then push them again with --golden",
        )


def _for_training(layers: Layers, contents: SiteContents, jobs: Sequence[Job]) -> Iterator[UpgradeStep]:
    if jobs or layers.settings.datasets:
        yield UpgradeStep(
            "jobs",
            "new jobs are refused data and code with two readings, a worse model is held back, and new models refuse"
            " times that differ from their data in having a zone",
            "try each job file with `atoll job try`; the changelog has the step for each refusal under Training",
        )
    if names := _name_some(job.id for job in jobs if job.residency):
        yield UpgradeStep(
            "results",
            f"results of {names} that were pushed as files may lack their residency",
            "look in `atoll model list`, and push those again with --residency",
        )
    if names := _name_some(body.name for body in contents.catalog if isinstance(body, SharedDataset)):
        yield UpgradeStep(
            "shared-datasets",
            f"only admins and the pusher can train on the next versions of {names}, and chats need valid roles",
            "name the others with `atoll dataset push --readers`",
        )


def _for_streams(layers: Layers, contents: SiteContents) -> Iterator[UpgradeStep]:
    has_sources = any(path[0] == "sources" for path in layers.given)
    if has_sources or any(isinstance(body, Stream) for body in contents.catalog):
        yield UpgradeStep(
            "streams",
            "a resumed event stream can have a gap event, and a camera with https:// is not followed to http://;"
            " a maintenance log is refused if several sources have one of its devices",
            "let readers accept that event; write http:// for a camera that redirects so; give import-log --source",
        )


def _for_scripts(contents: SiteContents) -> Iterator[UpgradeStep]:
    if contents.applications:
        yield UpgradeStep(
            "usage",
            "usage reports are incomplete for the days on which a site that has left may have served",
            "bill earlier periods before the upgrade",
        )
    yield UpgradeStep(
        "scripts",
        "incomplete reports exit with 1, --spreadsheet writes a workbook, `atoll serve --host` uses TLS, and tokens"
        " and a proxy's login go unencrypted only on request",
        "adapt scripts; give --plain-http where needed, and --allow-upgrades or --allow-plain-updates to init and join",
    )


def _name_some(names: Iterable[str]) -> str:
    every = sorted(set(names))
    more = f" and {len(every) - NAMES_SHOWN_MAX} more" if len(every) > NAMES_SHOWN_MAX else ""
    return ", ".join(every[:NAMES_SHOWN_MAX]) + more
