"""Finds out how long a request to a language model is, and which sites have read its prompt before."""

import os
from dataclasses import replace

from agent.drivers.system.clock import monotonic_s
from agent.features.language.logic.prefix_affinity import PrefixAffinity
from agent.gateway.core.inference_dataclasses import InferenceRequest
from agent.gateway.core.shared_state import SiteState
from agent.gateway.forwarding.text_requests import Text, TextRouting
from agent.logic.routing.text_length import TOKEN_BYTES, TextLength, outline
from agent.logic.serving.request import header_length
from agent.logic.serving.token_cost import ANSWER_TOKENS, CHOICES_MAX
from agent.wire.gateway_control_messages import KNOWN_MAX, KnownModel, LastTextRequest

SECRET_BYTES = 16


class PrefixAwareRouting(TextRouting):
    """The conversations that came to this site."""

    def __init__(self, state: SiteState) -> None:
        super().__init__(state)
        self._affinity = PrefixAffinity(os.urandom(SECRET_BYTES))

    def read(self, request: InferenceRequest) -> Text:
        """Return the length of a request in tokens, and remember it for ``atoll route explain``."""
        key, texts = request.model.key, self._state.texts
        found = outline(request.body, header_length(request.header, len(request.body)))
        if request.permit is not None:
            request.permit.expect(found)
        prompt = found.prompt if found.is_generated else b""
        beginnings = self._affinity.beginnings(request.tenant, key, prompt)
        pool = self._state.code.pools.get(key)
        meter = None if pool is None else pool.meter
        answer = ANSWER_TOKENS if meter is None else meter.answer_tokens
        length = TextLength(
            len(found.prompt) // TOKEN_BYTES,
            min(answer, found.answer_max or answer) * min(found.answers, CHOICES_MAX),
            {site: size // TOKEN_BYTES for site, size in self._affinity.find(beginnings).items()},
        )
        if request.model.base_key:
            length = self._with_load_time(length, request.model)
        texts.pop(key, None)
        known = tuple(length.known.items())
        texts[key] = LastTextRequest(key, length.prompt, length.answer, known, length.load_us, tuple(length.loaded))
        if len(texts) > KNOWN_MAX:
            del texts[next(iter(texts))]
        return Text(length, beginnings, key if request.model.base_key else b"")

    def _with_load_time(self, length: TextLength, adapter: KnownModel) -> TextLength:
        """Of this site it is known whether the adapter is in the engine's memory, and of others guessed."""
        view = self._state.view
        loaded, load_us = self._state.router.adapters.find(adapter.key, adapter.base_key, monotonic_s())
        loaded.discard(view.site)
        local = view.local.get(adapter.key)
        if local is not None and not local.load_us:
            loaded.add(view.site)
        elif local is not None:
            load_us = local.load_us
        load_us = load_us or view.adapter_load_us(adapter.base_key)
        return replace(length, load_us=load_us, loaded=frozenset(loaded)) if load_us else length

    def answered(self, text: Text, served_by: str) -> None:
        """Remember which site has read the prompt, and has loaded the adapter."""
        if (site := self._state.view.site_named(served_by)) is not None:
            self._affinity.add(text.beginnings, site)
            if text.adapter:
                self._state.router.adapters.answered(text.adapter, site, monotonic_s())
