"""The contract of all language models: a feature works, or is refused by name, as the manual's table says.

Each engine has a test file with a subclass of ``Contract``. Every feature is asked for at the engine's site and through
another one. With ``ATOLL_WRITE_TABLE=1``, the files write their columns of the table instead of comparing them.
"""

import sys
from pathlib import Path

import anthropic
import openai
import parrots
import pytest
import word_encoder
from contract_features import ADAPTER, ENCODER, FEATURES, MEAN_ENCODER, PARROT, PLAIN, Feature
from contract_table import NOT_PUSHED, REFUSED, WORKS, WRITES_TABLE, read_column, write_column
from daemon_cluster import Daemon
from engine_sites import BUILT_IN, START_S, push, rack_and_shop, wait_until_known

CASES = [
    pytest.param(feature, *client, id=f"{feature.model}-{feature.check.__name__}-{name}")
    for feature in FEATURES
    for name, client in feature.clients.items()
]


class Models:
    """Pushes each model when it is first needed, without any option for the engine."""

    def __init__(self, engine: str, rack: Daemon, shop: Daemon) -> None:
        self._engine, self._rack, self._shop = engine, rack, shop
        self._refusals: dict[str, str] = {}

    def provide(self, name: str) -> str:
        """Return why the push is refused; empty if both sites answer for the model."""
        if name not in self._refusals:
            options = [] if self._engine == BUILT_IN else ["--engine", self._engine]
            if name == ADAPTER:
                self.provide(PARROT)
                options = ["--base", PARROT]
            done = push(self._rack, self._write(name), name, *options, ok=False)
            self._refusals[name] = done.stdout + done.stderr if done.returncode else ""
            if not done.returncode:
                wait_until_known(self._shop, name)
        if refusal := self._refusals[name]:
            published = [model["name"] for model in self._rack.get("/1/models")["models"]]
            assert name not in published, f"the model is published, but does not start: {refusal}"
        return refusal

    def _write(self, name: str) -> Path:
        folder, file = self._rack.folder / name, self._rack.folder / f"{name}.gguf"
        is_gguf = self._engine == "llama-server"
        if name == ADAPTER:
            return parrots.write_adapter(folder)
        if name in (ENCODER, MEAN_ENCODER):
            write, path = (word_encoder.write_gguf, file) if is_gguf else (word_encoder.write_folder, folder)
            return write(path, pools_mean=name == MEAN_ENCODER)
        template = parrots.WITHOUT_TOOLS if name == PLAIN else parrots.WITH_TOOLS
        return parrots.write_gguf(file, template) if is_gguf else parrots.write_folder(folder, template)


def try_feature(feature: Feature, client, models: Models) -> str:
    """Return the outcome for the table; any other outcome raises."""
    outcome, refusal = NOT_PUSHED, models.provide(feature.model)
    if not refusal:
        try:
            feature.check(client, feature.model)
        except (openai.BadRequestError, anthropic.BadRequestError) as error:
            outcome, refusal = REFUSED, error.response.json()["error"]["message"]
        else:
            return WORKS
    if not any(name in refusal for name in feature.names):
        pytest.fail(f"the refusal names none of {feature.names}: {refusal}")
    return outcome


@pytest.mark.process
@pytest.mark.timeout(2 * START_S)
@pytest.mark.filterwarnings("ignore:deprecated:DeprecationWarning")  # the client says so of completions
class Contract:
    engine: str

    @pytest.fixture(scope="class")
    @classmethod
    def sites(cls):
        with rack_and_shop(cls.engine, gpus=4) as (rack, shop):
            yield {"local": rack, "forwarded": shop}

    @pytest.fixture(scope="class")
    @classmethod
    def models(cls, sites):
        return Models(cls.engine, *sites.values())

    @pytest.fixture(scope="class")
    @classmethod
    def column(cls):
        outcomes = {} if WRITES_TABLE else read_column(cls.engine)
        yield outcomes
        if WRITES_TABLE:
            write_column(cls.engine, outcomes)

    @pytest.fixture(params=["local", "forwarded"])
    def site(self, request, sites):
        """A test that fails shows what both sites have logged meanwhile."""
        lengths = {site: len(site.log()) for site in sites.values()}
        yield sites[request.param]
        for site, length in lengths.items():
            sys.stdout.write(site.log()[length:])

    @pytest.mark.parametrize(("feature", "client_type", "streams"), CASES)
    def test_a_feature_works_or_is_refused_by_name(self, site, models, column, feature, client_type, streams):
        with client_type(site, streams=streams) as client:
            outcome = try_feature(feature, client, models)
        if WRITES_TABLE:
            column.setdefault(feature.title, outcome)  # all clients and both sites must still agree
        assert outcome == column.get(feature.title), "docs/reference/engine-features.md says how to write it again"

    def test_the_status_has_the_context(self, sites, models):
        models.provide(PARROT)
        (model,) = sites["local"].get("/1/models", model=PARROT)["models"]
        (place,) = (place for place in model["sites"] if place["state"] == "ready")
        assert place["context_tokens"] == parrots.CONTEXT

    def test_the_table_has_no_row_without_a_check(self, column):
        assert column.keys() <= {feature.title for feature in FEATURES}
