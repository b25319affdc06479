"""The requests about models that several commands make."""

from agent.cli.shared.client import AdminClient
from agent.foundation.letter_case import suggest_other_case
from agent.wire.answers.models import ListedVersion, ModelList
from agent.wire.answers.rollouts import ModelRollout, RolloutList


def list_versions(client: AdminClient, model: str) -> list[ListedVersion]:
    """Return the versions of one model. An older agent lists those of all models."""
    listed = ModelList.read(client.get("/1/models", model=model))
    return [version for version in listed.models if version.name == model]


def list_all_versions(client: AdminClient) -> list[ListedVersion]:
    """Return the versions of all models."""
    return ModelList.read(client.get("/1/models")).models


def list_rollouts(client: AdminClient, model: str) -> list[ModelRollout]:
    """Return the model's rollout, if it has one."""
    return RolloutList.read(client.get("/1/rollouts", model=model)).rollouts


def describe_engine(version: ListedVersion) -> str:
    """Return a version's engine with its options, or an adapter's base; empty if Atoll runs it itself."""
    return f"adapter of {version.base}" if version.base else " ".join((version.engine, *version.engine_options))


def suggest_model(client: AdminClient, name: str) -> str:
    """Return advice for an unknown model's name that a model has in another letter case; otherwise nothing."""
    return suggest_other_case(name, (version.name for version in list_all_versions(client)))
