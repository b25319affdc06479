"""Answers a request with rows, a text or an image, if need be with the code of the model's job."""

from dataclasses import replace

from agent.foundation.errors import Busy
from agent.foundation.read_only_dataclass import copy_with
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.shared_state import SiteState
from agent.gateway.requests.inference import InferenceHandler
from agent.gateway.requests.metadata import ServerMetadata
from agent.logic.routing.shown_reasons import is_unrestricted, show_reason
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.logic.serving.error_responses import OK
from agent.logic.serving.form_data import FormField
from agent.logic.serving.named.input_conversion import Message, NamedInput
from agent.logic.serving.named.model_names import load_version
from agent.logic.serving.plain_input_conversion import form_request
from agent.logic.serving.plain_output_conversion import Converted, plain_response
from agent.logic.serving.shared_memory_doorbell import NOT_RUN

DIGEST_CHARS_SHOWN = 12


def _with_compute_time(response: InferenceResponse, compute_us: int) -> InferenceResponse:
    """A question may take several runs, of the model and of its code."""
    if response.work.compute_us == compute_us:
        return response
    work = replace(response.work, compute_us=compute_us)
    if response.ran is NOT_RUN:
        return replace(response, ran_elsewhere=work)
    return replace(response, ran=work)


class NamedInputs:
    """Converts questions for the models of any site."""

    def __init__(self, state: SiteState, inference: InferenceHandler, server_metadata: ServerMetadata) -> None:
        self._state, self._inference, self._metadata = state, inference, server_metadata

    async def answer(
        self, question: NamedInput, asked: InferenceRequest, outcome: RequestOutcome, body: bytes, content_type: str
    ) -> tuple[InferenceResponse, Converted | None]:
        """Return the model's last response, and the answer; None if that response is an error.

        ``body`` and ``content_type`` are what the question was read from.

        Raises:
            Busy: no site runs the code; the text says what to approve.
            AtollError: as for any request.
        """
        # The tap gets the question, and not the tensors that are made of it.
        tap = self._inference.tap
        tapped = replace(asked, body=body) if tap.wants(asked) else None
        asked = copy_with(asked, is_own=False, is_guarded=False)
        steps, answered = question.steps(), None
        compute_us = 0
        try:
            step = next(steps)
            while True:
                if not isinstance(step, Message):
                    of_code, reply = await self._ask_code(question, asked, outcome, step)
                    if of_code.status != OK:
                        return of_code, None
                    compute_us += of_code.work.compute_us
                    answered, step = answered or of_code, steps.send(reply)
                    continue
                tensors = copy_with(asked, header=str(step.json_bytes), body=step.body)
                answered = await self._inference.answer(tensors, outcome)
                if answered.status != OK:
                    return answered, None
                compute_us += answered.work.compute_us
                if question.needs_code:  # it may call the model again, with another body
                    asked = replace(asked, idempotency_key=None)
                step = steps.send(Message(answered.body, answered.json_bytes))
        except StopIteration as end:
            assert answered is not None, "the steps begin with a request"
            if tapped is not None:
                tap.offer(tapped, replace(answered, body=end.value.body), content_type)
            return _with_compute_time(answered, compute_us), end.value

    async def _ask_code(
        self, question: NamedInput, asked: InferenceRequest, outcome: RequestOutcome, fields: list[FormField]
    ) -> tuple[InferenceResponse, bytes]:
        routing = self._routing(question, asked)
        signature = await self._metadata.tensors(routing, asked.id)
        body, json_bytes = form_request(fields, signature)
        answered = await self._inference.answer(
            replace(asked, routing=routing, header=str(json_bytes), body=body, idempotency_key=None), outcome
        )
        if answered.status != OK:
            return answered, b""
        return answered, plain_response(answered.body, answered.json_bytes, signature).body

    def _routing(self, question: NamedInput, asked: InferenceRequest) -> RoutingRequest:
        """Route to the version with the code, under the labels and policies of the request."""
        name, version = asked.model.name, load_version(asked.model.version)
        known = next((model for model in self._state.view.versions(name) if model.version == version), None)
        if known is not None and self._metadata.is_ready(routing := replace(asked.routing, model=known)):
            return routing
        local = None if known is None else self._state.local(known.key)
        reason = (
            ""
            if local is None
            else show_reason(asked.model, local.reason, may_read_site=is_unrestricted(asked.routing))
        )
        raise Busy(
            f"no site that may get the request runs the code that prepares the input of model {name!r}",
            why=f"at this site: {reason}" if reason else "",
            mend="it runs at the sites that serve the version which the job has published, and have PyTorch, after"
            f" atoll code approve {question.names.code[:DIGEST_CHARS_SHOWN]}; tensors need no code",
        )
