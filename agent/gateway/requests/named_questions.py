"""Makes the tensors for a request with rows, a text or an image, if need be with the code of the model's job."""

from dataclasses import replace

from agent.foundation.errors import Busy
from agent.gateway.core.inference_dataclasses import InferenceRequest
from agent.gateway.core.shared_state import SiteState
from agent.gateway.requests.inference import InferenceHandler
from agent.gateway.requests.metadata import ServerMetadata
from agent.routing.site_eligibility import RoutingRequest
from agent.serving.error_responses import OK, error_message, error_of
from agent.serving.named.model_names import load_version
from agent.serving.named.questions import Question
from agent.serving.plain_input_conversion import form_request
from agent.serving.plain_output_conversion import plain_response

DIGEST_CHARS_SHOWN = 12


class NamedQuestions:
    """Converts questions for the models of any site."""

    def __init__(
        self, state: SiteState, inference: InferenceHandler, server_metadata: ServerMetadata
    ) -> None:
        self._state, self._inference, self._metadata = state, inference, server_metadata

    async def request(self, question: Question, asked: InferenceRequest) -> tuple[bytes, int]:
        """Return the protocol's request for the model, and the length of its JSON part.

        Raises:
            Busy: no site runs the code; the text says what to approve.
            AtollError: as for any request.
        """
        if not question.needs_code:
            return question.request()
        routing = self._routing(question, asked)
        signature = await self._metadata.tensors(routing, asked.id)
        body, json_bytes = form_request(question.for_code(), signature)
        answered = await self._inference.answer(
            replace(asked, routing=routing, header=str(json_bytes), body=body, idempotency_key=None)
        )
        if answered.status != OK:
            raise error_of(answered.status, error_message(answered.body))
        return question.request(plain_response(answered.body, answered.json_bytes, signature).body)

    def _routing(self, question: Question, asked: InferenceRequest) -> RoutingRequest:
        """Route to the version with the code, under the labels and policies of the request."""
        name, version = asked.model.name, load_version(asked.model.version)
        known = next(
            (one for one in self._state.view.versions(name) if one.version == version), None
        )
        if known is not None and self._metadata.is_ready(
            routing := replace(asked.routing, model=known)
        ):
            return routing
        local = None if known is None else self._state.local(known.key)
        raise Busy(
            f"no site that may get the request runs the code that prepares the input of model {name!r}",
            why=f"at this site: {local.reason}" if local is not None and local.reason else "",
            mend="it runs at the sites that serve the version which the job has published, and have PyTorch, after"
            f" atoll code approve {question.names.code[:DIGEST_CHARS_SHOWN]}; tensors need no code",
        )
