"""Answers ``infer`` for HTTP and gRPC, with named columns as well as with tensors.

The site that the application asks converts the columns, so the serving site may be of any release. Tensors must not
wait for another site's metadata: unless a request calls itself a data frame, that is fetched only after a refusal.
"""

from contextlib import suppress
from dataclasses import replace

from multidict import CIMultiDict

from agent.foundation.errors import AtollError
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse, OnPiece
from agent.gateway.core.peer_calls import ID_HEADER
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.shared_state import SiteState
from agent.gateway.requests.inference import InferenceHandler
from agent.gateway.requests.metadata import ServerMetadata
from agent.gateway.requests.named_inputs import NamedInputs
from agent.logic.serving.error_responses import CLIENT_ERROR, OK, KeyReused
from agent.logic.serving.json_with_nan import read_json
from agent.logic.serving.named.column_requests import ColumnRequest, read_column_request
from agent.logic.serving.named.input_conversion import Message
from agent.logic.serving.named.model_names import NOTE
from agent.logic.serving.plain_output_conversion import JSON
from agent.logic.serving.request import header_length

MARK_BYTES_MAX = 256
"""Clients write a request's content type before its inputs."""


class NamedColumns:
    """Stands in front of ``InferenceHandler``, and passes on all that has no named columns."""

    def __init__(self, state: SiteState, inference: InferenceHandler, server_metadata: ServerMetadata) -> None:
        self._state = state
        self._inference = inference
        self._metadata = server_metadata
        self._questions = NamedInputs(state, inference, server_metadata)

    async def answer(
        self, asked: InferenceRequest, outcome: RequestOutcome, on_piece: OnPiece | None = None
    ) -> InferenceResponse:
        """As ``InferenceHandler.answer``, or ``stream`` with ``on_piece``. The outcome gets the returned answer."""
        answered = await self._answer_if_columns(asked, outcome) if self._expects_columns(asked) else None
        if answered is None:
            try:
                if on_piece is None:
                    answered = await self._inference.answer(asked, outcome)
                else:
                    answered = await self._inference.stream(asked, outcome, on_piece)
            except KeyReused:  # the key is stored with the converted request
                if (answered := await self._answer_if_columns(asked, outcome)) is None:
                    raise
            else:
                if answered.status == CLIENT_ERROR:
                    answered = await self._answer_if_columns(asked, outcome) or answered
        outcome.answered(answered)
        return answered

    def _expects_columns(self, asked: InferenceRequest) -> bool:
        if not asked.is_own:
            return False
        has_names = self._metadata.has_note(asked.routing.model.key, NOTE)
        if has_names is None:
            return b'"pd"' in asked.body[:MARK_BYTES_MAX]
        return has_names

    async def _answer_if_columns(self, asked: InferenceRequest, outcome: RequestOutcome) -> InferenceResponse | None:
        signature = None
        if asked.is_own:
            with suppress(AtollError):  # the request itself gets the more telling error
                signature = await self._metadata.tensors(asked.routing, asked.id, asked.deadline)
        if signature is None:
            return None
        message = Message(asked.body, header_length(asked.header, len(asked.body)))
        request = read_column_request(message, signature, self._inference.tap.person_fields)
        if request is None:
            return None
        names = request.question.names
        has_named_outputs = names.entries or names.prediction
        if names.code or names.template or not has_named_outputs or self._inference.tap.wants(asked):
            return await self._answer_by_row(request, asked, outcome)
        return await self._answer_by_column(request, asked, outcome)

    async def _answer_by_column(
        self, request: ColumnRequest, asked: InferenceRequest, outcome: RequestOutcome
    ) -> InferenceResponse:
        body, json_bytes = request.question.request()
        answered = await self._inference.answer(
            replace(asked, header=str(json_bytes), body=body, is_own=False, is_guarded=False), outcome
        )
        if answered.status != OK:
            return answered
        answers, count = request.question.read_answers(answered.body, answered.json_bytes)
        body, json_bytes = request.write_response(answers, count)
        return replace(answered, body=body, json_bytes=json_bytes)

    async def _answer_by_row(
        self, request: ColumnRequest, asked: InferenceRequest, outcome: RequestOutcome
    ) -> InferenceResponse:
        """Go the way of ``ask``, because a job's code, an inherited form or a data set needs rows."""
        question = request.question
        headers = CIMultiDict(asked.headers or {})
        if request.id:  # feedback may name it
            headers[ID_HEADER] = request.id
        asked = replace(asked, header=None, headers=headers)
        answered, plain = await self._questions.answer(question, asked, outcome, request.write_rows(), JSON)
        if plain is None:
            return answered
        answers = request.split_answers(read_json(question.add_own_keys(plain).body))
        body, json_bytes = request.write_response(answers, question.count)
        return replace(answered, body=body, json_bytes=json_bytes)
