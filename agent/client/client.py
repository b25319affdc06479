"""The client of one site."""

import argparse
from collections.abc import Generator, Iterable, Mapping
from contextlib import suppress
from datetime import date
from os import PathLike
from pathlib import Path
from tempfile import TemporaryDirectory
from types import ModuleType
from typing import TYPE_CHECKING, Any, Literal, TypeAlias
from urllib.parse import quote

from agent.cli.jobs.status import read_last_rounds
from agent.cli.models.catalog_changes import ApplyOptions, CatalogChanges
from agent.cli.shared.context_choice import chosen_context
from agent.client import frames
from agent.client.commands import STANDARD_INPUT, Commands, explaining_errors
from agent.client.job import Job
from agent.client.model_calls import ModelCalls
from agent.client.nearest.failover import Failover
from agent.client.nearest.trusted_hosts import TrustedHosts
from agent.client.progress import Progress, warn
from agent.drivers.system.extras import require
from agent.drivers.system.feature_registry import require_feature
from agent.foundation.errors import Refused, Unreachable, UsageError
from agent.foundation.loaded_classes import is_a
from agent.logic.catalog.immutable_versions import HAS_OTHER_BYTES
from agent.wire.answers.jobs import MeasuredRound

if TYPE_CHECKING:
    from pandas import DataFrame, Series

File: TypeAlias = str | PathLike[str]


class Client:
    """Uses the cluster through one site. Calls block, work beside a running event loop, and may come from any thread.

    ``**options`` are those of the named command: ``no_wait=True`` is ``--no-wait``, ``sites=["a", "b"]`` is
    ``--sites a,b``, and ``range={"age": (0, 100)}`` is ``--range age=0,100``.

    Every method raises an ``AtollError``, which has ``what``, ``why`` and the remedy ``mend``.

    Args:
        config: the settings of a site on this machine; by default those of the installed one.
        socket: its admin socket, instead of ``config``.
        context: the name of a login, instead of a site on this machine.
        url: the HTTP endpoint of a site on any machine, which suffices to ask models and read events.
        token: an application's token, if that endpoint requires one.
        plain_http: send the token to other machines even without ``https://``, and so unencrypted.
        nearest_of: other sites that may get the token and the data: URLs, hosts, ``*.DOMAIN``, networks, or ``*``.
            ``ask`` then uses the nearest of those that the fleet lists, and another one if that fails.
            A host or domain may have a ``:PORT``.
        key: the file with an admin's or submitter's key; by default the site's own.
        timeout_s: how long to wait for a model's answer, or for the site to come back while reading events.
        quiet: show no progress. Warnings still go to standard error.
    """

    def __init__(
        self,
        config: File | None = None,
        *,
        socket: File | None = None,
        context: str | None = None,
        url: str | None = None,
        token: str | None = None,
        plain_http: bool = False,
        nearest_of: str | Iterable[str] = (),
        key: File | None = None,
        timeout_s: float = 120.0,
        quiet: bool = False,
    ) -> None:
        if "://" in str(config):
            raise UsageError("the first argument is a site's settings file", mend="write Client(url=...)")
        if not nearest_of and nearest_of not in ((), None):
            warn("atoll: nearest_of is empty, so no other site can take over")
        hosts = TrustedHosts(url, nearest_of, allows_plain_http=plain_http or not token) if nearest_of else None
        self._failover = None if hosts is None else Failover(hosts, token, timeout_s)
        self._site = argparse.Namespace(
            config=_absolute(config),
            socket=_absolute(socket),
            context=context,
            url=url,
            token=token,
            token_file=None,
            plain_http=plain_http,
            residency=(),
            timeout=timeout_s,
            tolerates_settings_errors=True,
        )
        if not self._has_only_url():  # a later `atoll context use` must not move it to another cluster
            self._site.context = chosen_context(self._site) or None
        self._commands = Commands(self._site, _absolute(key), is_quiet=quiet)
        self._site.find_admin = self._commands.admin

    def __repr__(self) -> str:
        """Name the site, but not the token."""
        site = self._site
        return f"<Client of {site.url or site.context or site.socket or site.config or 'the installed site'}>"

    def status(self) -> dict[str, Any]:
        """Return what ``atoll status --json`` prints, such as ``name``, ``state``, ``members`` and ``models``."""
        with explaining_errors():
            return self._local().admin().get("/1/status")

    def ask(
        self,
        model: str,
        inputs: object,
        *,
        id: object = None,  # noqa: A002 - its name in feedback
        person: object = None,
        residency: str | Iterable[str] = (),
        idempotency_key: str | None = None,
    ) -> Any:
        """Return a model's answer: plain values, bytes for a file, and a list of the parts if the model streams.

        Args:
            model: ``NAME`` or ``NAME:VERSION``.
            inputs: a text, a file (``Path`` or bytes), a picture of Pillow, an array, a list, or a dict of these. A
                DataFrame of any length gets a DataFrame with the same index. A model for tables gets only its own
                columns of a DataFrame or Series, and the person's key.
            id: your name for the request, for ``feedback``. With a DataFrame, one for each row.
            person: whom it is about, so that the site can forget them. With a DataFrame, one for each row.
            residency: the only jurisdictions that may process it.
            idempotency_key: a new UUID, if the model must run at most once. Not for a DataFrame.
        """
        calls = ModelCalls(self._site, model, residency, self._failover)
        if is_a(inputs, "pandas", "DataFrame"):
            if idempotency_key is not None:
                raise UsageError(
                    "a DataFrame takes no idempotency_key",
                    why="it may need several requests",
                    mend="ask for each row with a key of its own",
                )
            rows: Any = inputs
            batches = calls.ask_rows(rows, id, person, is_quiet=self._commands.is_quiet)
            return frames.answers(batches, rows.index, has_text_labels=calls.has_text_labels)
        return calls.ask(inputs, id, person, idempotency_key)

    def embed(
        self, model: str, texts: str | Iterable[str], *, residency: str | Iterable[str] = (), **parameters: object
    ) -> list[float] | list[list[float]]:
        """Return the vector of a text, or a list with that of each text.

        ``parameters`` are those of ``/v1/embeddings``, such as ``input_type="query"`` or ``truncate=True``.
        """
        given = _list_texts(texts)
        if not given:
            return []
        require_feature("language", "the client cannot embed texts")
        from agent.features.language.cli.encoder_requests import embed_in_batches, vectors_in  # noqa: PLC0415 - an optional feature

        calls = ModelCalls(self._site, model, residency, self._failover)
        vectors = vectors_in(embed_in_batches(model, given, parameters, calls.send_json))
        return vectors[0] if isinstance(texts, str) else vectors

    def rerank(
        self,
        model: str,
        query: str,
        documents: Iterable[str],
        *,
        residency: str | Iterable[str] = (),
        **parameters: object,
    ) -> list[dict[str, Any]]:
        """Return the ``index`` and ``relevance_score`` of each document, the most relevant first.

        ``parameters`` are those of ``/v1/rerank``, such as ``top_n=3``.
        """
        given = _list_texts(documents)
        if not given:
            return []
        require_feature("language", "the client cannot rerank documents")
        from agent.features.language.cli.encoder_requests import RERANK_PATH  # noqa: PLC0415 - an optional feature

        calls = ModelCalls(self._site, model, residency, self._failover)
        fields = {**parameters, "model": model, "query": query, "documents": given}
        return [*calls.send_json(RERANK_PATH, fields)["results"]]

    def nearest_sites(self, model: str, *, residency: str | Iterable[str] = ()) -> list[str]:
        """Return the URLs of the sites in the order in which ``ask`` would try them now. It needs ``nearest_of``."""
        if self._failover is None:
            raise UsageError("without nearest_of, a client uses only one site", mend="give Client url= and nearest_of=")
        labels = residency if isinstance(residency, str) else ",".join(residency)
        return self._failover.ranked(quote(model, safe=":"), labels)

    def feedback(self, model: str, labels: "Mapping[Any, object] | Series") -> int:
        """Send the right answers to earlier requests, by their ids, and return the number of labelled rows.

        Missing labels are skipped. Requests that the site no longer has cause a warning, or ``NotFound`` if all do.
        """
        if not (isinstance(labels, Mapping) or is_a(labels, "pandas", "Series")):
            raise UsageError("the labels have no ids", mend="give {id: label}, or a Series whose index has the ids")
        return ModelCalls(self._site, model, failover=self._failover).feedback(labels)

    def events(self, stream: str, *, after: int = 0) -> "DataFrame":
        """Return the events of a stream that this site still has, or those after the event with this id."""
        require_feature("streams", "the client cannot read events")
        from agent.features.streams.cli.watch import read_kept_events  # noqa: PLC0415 - an optional feature

        return frames.events(read_kept_events(self._site, stream, int(after)))

    def watch(self, stream: str, *, after: int | None = None) -> Generator[dict[str, Any], None, None]:
        """Yield a stream's events without end, from this call on or after an id, also across restarts of the site."""
        require_feature("streams", "the client cannot read events")
        from agent.features.streams.cli.watch import newest_id, read_events  # noqa: PLC0415 - an optional feature

        return read_events(self._site, stream, newest_id(self._site, stream) if after is None else int(after))

    def counts(
        self,
        stream: str | None = None,
        *,
        by: Literal["day", "hour"] = "day",
        since: str | date | None = None,
        until: str | date | None = None,
        fleet: bool = False,
        partial: bool = False,
        **options: object,
    ) -> "DataFrame":
        """Return the totals of lines and zones, as ``atoll stream counts --csv`` does, and their local ``hour``.

        A site that does not answer raises ``Unreachable``. With ``partial``, it gets a row that says so in ``state``.
        """
        require_feature("streams", "the client cannot read totals")
        from agent.features.streams.cli.counts import count_rows  # noqa: PLC0415 - an optional feature
        from agent.features.streams.logic.answers import FleetCounts  # noqa: PLC0415 - as above

        first, last = (f"{day:%Y-%m-%d}" if isinstance(day, date) else day for day in (since, until))
        named = [] if stream is None else [stream]
        found = FleetCounts.read(
            self.run("stream counts", *named, by=by, since=first, until=last, fleet=fleet, check=False, **options)
        )
        silent = [f"{name}: {why}" for name, why in found.silent.items()]
        if silent and not partial:
            raise Unreachable("the totals lack sites", why="; ".join(silent), mend="partial=True returns the others")
        warn(*(f"atoll: {site.site}: {note}" for site in found.sites for note in site.notes))
        return frames.counts(count_rows(found.sites, found.silent))

    def usage(self, *, partial: bool = False, **options: object) -> "DataFrame":
        """Return the rows of ``atoll usage``, with the report's other keys in ``attrs``.

        A client with a ``token`` or a ``url`` reads the usage of its own application. If the report lacks a site, that
        raises ``Unreachable``, unless ``partial`` is set.
        """
        require_feature("applications", "the client cannot read the usage")
        from agent.client.usage_reports import read_own_usage, spell_parameters, usage_frame  # noqa: PLC0415

        parameters = spell_parameters(options)
        if self._site.token or self._has_only_url():
            report = read_own_usage(self._site, parameters)
        else:
            report = self._commands.admin().get("/1/usage", **parameters)
        return usage_frame(report, may_be_partial=partial)

    def describe(self, dataset: str, **options: Any) -> "DataFrame":
        """Return ``atoll dataset describe`` with a row for each column; ``attrs`` has ``sites`` and ``rows``."""
        require_feature("privacy", "the client cannot describe a dataset")
        frames.pandas()  # before any privacy budget is spent
        return frames.as_spelt(frames.statistics(self.run("dataset describe", dataset, **options)), options)

    def push(self, model: object, name: str, **options: Any) -> str:
        """Publish a model as ``atoll model push`` does, and return ``NAME:VERSION``.

        ``model`` is what the command takes, or a fitted estimator or pipeline of scikit-learn, XGBoost, LightGBM or
        CatBoost. Give such a model ``rows``, as its ``predict`` takes them: sites must then give the same answers for
        them. The rows are not published.

        A ``torch.nn.Module`` needs an ``example``, a batch that it takes, which is not published either.

        ``engine_option`` may be a dictionary: ``engine="vllm", engine_option={"max-model-len": 8192}``.
        """
        commands = self._local()
        options["name"] = name
        with TemporaryDirectory(prefix="atoll-") as scratch:
            if is_a(model, "torch.nn", "Module"):
                model = self._export_module(model, options.pop("example", None), Path(scratch, "model.onnx"))
            if not isinstance(model, str | PathLike):
                return self._push_fitted(model, scratch, options)
            if not isinstance(options.get("rows"), str | PathLike | None):
                _import_fitted_models().save_rows(Path(scratch), options)
            return str(commands.run("model push", [model], options, scratch=scratch)["model"])

    def push_dataset(self, path: File, name: str | None = None, **options: Any) -> dict[str, Any]:
        """Publish a folder or file as ``atoll dataset push`` does, and return what ``atoll dataset show`` would.

        Raises:
            CommandFailed: the dataset is published, but a site has failed to get its copy.
        """
        return dict(self.run("dataset push", path, name=name, **options))

    def apply(self, file: File, *, prune: bool = False, same_file: bool = False, yes: bool = False) -> CatalogChanges:
        """Apply a catalog file as ``atoll apply`` does, and return what has changed.

        If sites would lose a model, that raises ``UsageError`` unless ``yes`` is set.
        """
        from agent.cli.models.catalog_file_commands import apply_file  # noqa: PLC0415 - slow to import

        with explaining_errors():
            return apply_file(
                _apply_options(file, prune=prune, same_file=same_file), self._local().caller(is_confirmed=yes)
            )

    def diff(self, file: File, *, prune: bool = False, same_file: bool = False) -> CatalogChanges:
        """Return what ``apply`` would change; ``differs`` says whether there is anything."""
        from agent.cli.models.catalog_file_commands import diff_file  # noqa: PLC0415 - slow to import

        with explaining_errors():
            return diff_file(_apply_options(file, prune=prune, same_file=same_file), self._local().caller())

    def try_job(self, file: File, data: "File | DataFrame", **options: object) -> "DataFrame":
        """Run ``atoll job try``, which needs no site. Return the metrics by round, with its other results in ``attrs``.

        Raises:
            CommandFailed: the job runs here, but would fail in a cluster.
        """
        frames.pandas()  # before the training
        with TemporaryDirectory(prefix="atoll-") as scratch:
            if is_a(data, "pandas", "DataFrame"):
                rows: Any = data
                rows.to_csv(data := Path(scratch, "rows.csv"), index=False)
            elif not isinstance(data, str | PathLike):
                raise UsageError(f"a job cannot read a {type(data).__name__}", mend="give a path or a DataFrame")
            found = self._commands.run("job try", [file], {"data": data, **options}, scratch=scratch)
        warn(*(f"WARNING: {text}" for text in found["warnings"]))
        return frames.rounds(map(MeasuredRound.read, found.pop("rounds")), **found)

    def submit(self, file: File, *, wait: bool = True, replace: bool = False) -> Job:
        """Submit a job file and, with ``wait``, call ``Job.wait``. Interrupting that does not cancel the job.

        ``replace`` cancels the standing jobs of the same name.
        """
        with TemporaryDirectory(prefix="atoll-") as scratch:
            found = self._local().run("job submit", [file], {"replace": replace}, scratch=scratch)
        self._say(f"submitted {found['id']}")
        if code := found.get("code"):
            self._say(f"at sites that require approval, run: atoll code approve {code[:12]}")
        job = Job(found["id"], self._commands.admin(), self._commands)
        return job.wait() if wait else job

    def job(self, job_id: str, /) -> Job:
        """Return a job that was submitted earlier; ``run("job list")`` has the ids."""
        commands = self._local()
        admin = commands.admin()
        return Job(read_last_rounds(admin, job_id).id, admin, commands)

    def run(self, command: str, /, *arguments: object, check: bool = True, **options: object) -> Any:
        """Run any command, as in ``run("apply", "fleet.toml", yes=True)``, and return what it prints with ``--json``.

        Raises:
            CommandFailed: it has a result, but its exit code is not 0, and ``check`` is set.
        """
        return self._local().run(command, arguments, options, check=check)

    def _has_only_url(self) -> bool:
        return bool(self._site.url) and not (self._site.config or self._site.socket or self._site.context)

    def _local(self) -> Commands:
        if self._has_only_url():  # the installed site or the current login may be another cluster
            raise UsageError(
                "this needs a site on this machine",
                why="a URL serves only ask, embed, rerank, feedback, events, watch and usage",
                mend="give Client the site's settings file",
            )
        return self._commands

    def _say(self, *lines: str) -> None:
        Progress(is_quiet=self._commands.is_quiet).say(*lines)

    def _export_module(self, module: Any, example: object, path: Path) -> Path:
        require("train", "the module cannot be exported", ("onnx", "onnxscript"))
        from agent.workers.training.module_conversion import convert_module  # noqa: PLC0415 - needs PyTorch

        content, report = convert_module(module, example)
        self._say(*report)
        path.write_bytes(content)
        return path

    def _push_fitted(self, model: object, scratch: str, options: dict[str, Any]) -> str:
        try:
            return self._save_and_push(model, scratch, dict(options))
        except Refused as error:
            if HAS_OTHER_BYTES not in error.what:
                raise
            with suppress(UsageError):
                return self._repeat_push_of_0_5(model, scratch, dict(options), error)
            raise

    def _repeat_push_of_0_5(self, model: object, scratch: str, options: dict[str, Any], refusal: Refused) -> str:
        """The version exists, so this succeeds only if it is this model as release 0.5 has converted it."""
        from agent.features.tables.cli.table_push import KEPT_FROM_0_5  # noqa: PLC0415

        given = [name for name, value in options.items() if value is not None]
        path, decision = _import_fitted_models().save_fitted(model, Path(scratch), options, is_as_of_0_5=True)
        if decision.reason:  # the command has tried that for the library already
            raise refusal
        found = self._commands.run("model push", [path], options, scratch=scratch, client_options=given)
        warn(KEPT_FROM_0_5)
        return str(found["model"])

    def _save_and_push(self, model: object, scratch: str, options: dict[str, Any]) -> str:
        given = [name for name, value in options.items() if value is not None]
        path, decision = _import_fitted_models().save_fitted(model, Path(scratch), options)
        from agent.features.tables.cli.table_push import describe_library, describe_unchecked  # noqa: PLC0415

        self._say(*decision.report)
        if decision.unchecked:
            warn(describe_unchecked(decision.unchecked))
        found = self._commands.run("model push", [path], options, scratch=scratch, client_options=given)
        if decision.reason:
            self._say(*describe_library(found | {"reason": decision.reason}))
        return str(found["model"])


def _import_fitted_models() -> ModuleType:
    require_feature("tables", "the client cannot push a model for tables")
    require("tables", "the model cannot be checked", ("pandas", "scipy"))
    from agent.client import fitted_models  # noqa: PLC0415 - needs these packages

    return fitted_models


def _list_texts(texts: Any) -> list[str]:
    """A DataFrame or a dict would yield its keys, and numbers would pass for the tokens of one text."""
    is_sequence = isinstance(texts, Iterable) and not (isinstance(texts, Mapping) or is_a(texts, "pandas", "DataFrame"))
    given = [*texts] if is_sequence and not isinstance(texts, str) else [texts]
    if others := [type(text).__name__ for text in given if not isinstance(text, str)]:
        raise UsageError(
            f"a value of the type {others[0]} is no text", mend="give a text, or a list or column of texts without gaps"
        )
    return [*map(str, given)]


def _apply_options(file: File, *, prune: bool, same_file: bool) -> ApplyOptions:
    if Path(file) == STANDARD_INPUT:
        raise UsageError("the client does not read standard input", mend="give the path of a catalog file")
    return ApplyOptions(Path(file), prune, same_file)


def _absolute(file: File | None) -> Path | None:
    return None if file is None else Path(file).expanduser().absolute()
