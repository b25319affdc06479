"""Gives ``ask`` the translation of Hugging Face's requests."""

from agent.features.pipelines.logic.hugging_face import tasks
from agent.gateway.rest.hugging_face_forms import HuggingFaceForms


class InferenceClientForms(HuggingFaceForms):
    """Translates for models of all kinds."""

    translate = staticmethod(tasks.translate)
