"""The features of language models. Each has a check that passes only if the feature has had its effect."""

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import anthropic
import numpy as np
import openai
import parrots
import pytest
import word_encoder
from contract_clients import ChatClient, Client, MessagesClient, Question
from parrots import CONTEXT, GREETING, THOUGHTS, log_probability, tokenize

from tests.unit.workers.tiny_gguf_models import picture

PARROT, PLAIN, ADAPTER, ENCODER, MEAN_ENCODER = "parrot", "plain", "pirate", "encoder", "mean-encoder"
"""The models. The chat template of the plain parrot knows no tools."""

CHAT = {"chat": (ChatClient, False)}
CHAT_STREAM = {"chat stream": (ChatClient, True)}
MESSAGES = {"messages": (MessagesClient, False)}
MESSAGES_STREAM = {"messages stream": (MessagesClient, True)}
EVERY_CLIENT = CHAT | CHAT_STREAM | MESSAGES | MESSAGES_STREAM


@dataclass(frozen=True)
class Feature:
    """A row of the manual's table."""

    title: str
    names: Sequence[str]
    """A refusal must have one of these."""
    model: str
    clients: dict[str, tuple[type[Client], bool]]
    check: Callable[[Client, str], None]


FEATURES: list[Feature] = []


def feature(title: str, *names: str, model: str = PARROT, clients: dict = EVERY_CLIENT):
    """Register a check. Without ``names``, no engine may refuse the feature."""

    def register(check):
        FEATURES.append(Feature(title, names, model, clients, check))
        return check

    return register


def asking(text: str = "Hi", **more) -> Question:
    return Question([{"role": "user", "content": text}], **more)


def count_prompt(question: Question, *, thinks: bool) -> int:
    """Return the tokens of a conversation without tools, whose last message is the user's."""
    turns = (f"<|im_start|>{message['role']}\n{message['content']}<|im_end|>\n" for message in question.messages)
    thoughts = "" if thinks else "<think>\n\n</think>\n\n"
    return len(tokenize(f"{''.join(turns)}<|im_start|>assistant\n{thoughts}"))


# --- conversations ---------------------------------------------------------------------------------
@feature("chats, with their usage")
def chat(client, model):
    turns = {"system": "Be kind.", "user": "Hi"}, {"assistant": "Yes?", "user": "Grüß dich"}
    messages = [{"role": role, "content": text} for pair in turns for role, text in pair.items()]
    question = Question(messages, thinks=isinstance(client, ChatClient))
    answer = client.ask(model, question)
    assert (answer.text, answer.calls, answer.ending) == (GREETING, [], "stop")
    assert answer.prompt_tokens == count_prompt(question, thinks=question.thinks)
    thoughts = f"<think>{THOUGHTS}</think>\n\n" if question.thinks else ""
    assert answer.answer_tokens == len(tokenize(thoughts + GREETING + parrots.END))


@feature("completions, with their usage", clients=CHAT | CHAT_STREAM)
def completion(client, model):
    request = {"model": model, "prompt": f"Say: {parrots.BEGUN}", "temperature": 0, "max_tokens": 2}
    if client.streams:
        chunks = [*client.openai.completions.create(**request, stream=True, stream_options={"include_usage": True})]
    else:
        chunks = [client.openai.completions.create(**request)]
    choices, usage = [choice for chunk in chunks for choice in chunk.choices], chunks[-1].usage
    assert "".join(choice.text for choice in choices) == parrots.CONTINUED
    assert [choice.finish_reason for choice in choices if choice.finish_reason] == ["length"]
    assert (usage.prompt_tokens, usage.completion_tokens) == (len(tokenize(request["prompt"])), 2)


@feature("the Responses API", clients=CHAT | CHAT_STREAM)
def responses(client, model):
    request = {"model": model, "input": "Hi", "temperature": 0}
    if client.streams:
        with client.openai.responses.stream(**request) as stream:
            response = stream.get_final_response()
    else:
        response = client.openai.responses.create(**request)
    assert (response.output_text.strip(), response.status) == (GREETING, "completed")
    assert response.usage.input_tokens == count_prompt(asking(), thinks=True)


@feature("`max_tokens`")
def limit(client, model):
    answer = client.ask(model, asking(parrots.ENDLESS, max_tokens=9))
    assert (answer.ending, answer.answer_tokens) == ("length", 9)
    assert answer.text.startswith("tra lala tra")


@feature("`max_tokens` beyond the context")
def limit_beyond_context(client, model):
    for text, max_tokens in ("Hi", 20 * CONTEXT), ("x" * (CONTEXT - 100), 200):
        answer = client.ask(model, asking(text, max_tokens=max_tokens))
        assert (answer.text, answer.ending) == (GREETING, "stop")


def length_that_fills_context(client):
    return CONTEXT + 1 - count_prompt(asking("x"), thinks=isinstance(client, ChatClient))


@feature("`context_length_exceeded` for a long prompt")
def long_prompt(client, model):
    for length in (CONTEXT, length_that_fills_context(client)):
        with pytest.raises((openai.BadRequestError, anthropic.BadRequestError), match="prompt is too long") as refused:
            client.ask(model, asking("x" * length))
        if isinstance(client, ChatClient):
            assert refused.value.code == "context_length_exceeded"


@feature("counting tokens, also beyond the context", clients=MESSAGES)
def count_tokens(client, model):
    for length in (1, CONTEXT - 30, length_that_fills_context(client), 3 * CONTEXT):
        question = asking("x" * length)
        assert client.count_tokens(model, question) == count_prompt(question, thinks=False)
        counted = client.openai.responses.input_tokens.count(model=model, input="x" * length)
        assert counted.input_tokens == count_prompt(question, thinks=True)


@feature("stop sequences", "stop")
def stop_sequences(client, model):
    answer = client.ask(model, asking(stop=[*"1234567", "r wo"]))  # it spans two tokens
    assert (answer.text, answer.ending) == ("Hello dea", "stop")
    if isinstance(client, MessagesClient):
        assert answer.stop_sequence == "r wo"
        answer = client.ask(model, asking(stop=["world.!"]))
        assert (answer.text, answer.stop_sequence) == (GREETING, None)


@feature("a begun answer (prefill)", "continue_final_message")
def prefill(client, model):
    messages = [*asking().messages, {"role": "assistant", "content": parrots.BEGUN}]
    answer = client.ask(model, Question(messages))
    assert (answer.text, answer.ending) == (parrots.CONTINUED.strip(), "stop")


@feature("reasoning, apart from the text", "thinking", "reasoning")
def reasoning(client, model):
    answer = client.ask(model, asking(thinks=True))
    assert (answer.thoughts, answer.text) == (THOUGHTS, GREETING)


@feature("switching reasoning off", "thinking", "reasoning_effort")
def no_reasoning(client, model):
    question = asking(thinks=False)
    answer = client.ask(model, question)
    assert (answer.thoughts, answer.text) == ("", GREETING)
    assert answer.prompt_tokens == count_prompt(question, thinks=False)


@feature("structured output", "response_format")
def structured_output(client, model):
    properties = {"mood": {"type": "string", "enum": ["fine"]}}
    schema = {"type": "object", "properties": properties, "required": ["mood"], "additionalProperties": False}
    answer = client.ask(model, asking(schema=schema))
    assert (json.loads(answer.text), answer.ending) == ({"mood": "fine"}, "stop")


@feature("an image for a model that reads only text", "image", "not text", "multimodal", clients=CHAT)
def image(client, model):
    parts = [{"type": "image_url", "image_url": {"url": picture("red")}}, {"type": "text", "text": "Hi"}]
    client.ask(model, Question([{"role": "user", "content": parts}]))
    pytest.fail("the image was dropped")


# --- tools -----------------------------------------------------------------------------------------
def make_tool(name: str, description: str, **values: list[str]) -> dict:
    properties = {key: {"type": "string", "enum": allowed} for key, allowed in values.items()}
    parameters = {"type": "object", "properties": properties, "required": [*values], "additionalProperties": False}
    return {"type": "function", "function": {"name": name, "description": description, "parameters": parameters}}


MEASURE = make_tool("measure", parrots.ONE_CALL, room=["kitchen", "cellar"])
MEASURE_ALL = make_tool("measure", parrots.TWO_CALLS, room=["kitchen", "cellar"])
RING = make_tool("ring", "Rings", bell=["door"])
"""The parrot never calls it by itself."""
STRICT_RING = RING | {"function": RING["function"] | {"strict": True}}
"""Without that, an engine may leave the arguments of a forced call to the model."""
IN_KITCHEN, IN_CELLAR = (("measure", {"room": room}) for room in ("kitchen", "cellar"))
AT_DOOR = ("ring", {"bell": "door"})


@feature("tools", "tools")
def tools(client, model):
    answer = client.ask(model, asking(tools=[RING, MEASURE]))
    assert (answer.text, answer.calls, answer.ending) == ("", [IN_CELLAR], "tool_calls")
    answer = client.ask(model, asking(tools=[RING], tool_choice="auto"))
    assert (answer.text, answer.calls, answer.ending) == (GREETING, [], "stop")


@feature("counting the tokens of tools", "tools", clients=MESSAGES)
def count_tools(client, model):
    question = asking(tools=[MEASURE])
    counted = client.count_tokens(model, question)
    assert counted == client.ask(model, question).prompt_tokens > count_prompt(question, thinks=False)


@feature("a tool's result", "tools")
def tool_result(client, model):
    call = {"id": "call_1", "type": "function", "function": {"name": "measure", "arguments": '{"room": "cellar"}'}}
    messages = [
        *asking().messages,
        {"role": "assistant", "content": None, "tool_calls": [call]},
        {"role": "tool", "tool_call_id": call["id"], "content": parrots.RESULT},
    ]
    answer = client.ask(model, Question(messages, tools=[MEASURE]))
    assert (answer.text, answer.calls) == (parrots.REPORT, [])
    if not isinstance(client, MessagesClient):  # its arguments are an object
        call["function"]["arguments"] = ""
        assert client.ask(model, Question(messages, tools=[MEASURE])).text == parrots.REPORT


@feature("several calls in one answer", "tools")
def parallel_calls(client, model):
    assert client.ask(model, asking(tools=[MEASURE_ALL])).calls == [IN_KITCHEN, IN_CELLAR]


@feature("`parallel_tool_calls` false", "parallel_tool_calls")
def single_call(client, model):
    assert client.ask(model, asking(tools=[MEASURE_ALL], allows_parallel_calls=False)).calls == [IN_KITCHEN]


@feature("`tool_choice` `required`", "tool_choice", "tools")
def required_tool(client, model):
    answer = client.ask(model, asking(tools=[STRICT_RING], tool_choice="required"))
    assert (answer.calls, answer.ending) == ([AT_DOOR], "tool_calls")


@feature("`tool_choice` with a name", "tool_choice", "tools")
def named_tool(client, model):
    choice = {"type": "function", "function": {"name": "ring"}}
    assert client.ask(model, asking(tools=[MEASURE, STRICT_RING], tool_choice=choice)).calls == [AT_DOOR]


@feature("`tool_choice` `none`", "tool_choice")
def forbidden_tools(client, model):
    answer = client.ask(model, asking(tools=[MEASURE], tool_choice="none"))
    assert (answer.text, answer.calls, answer.ending) == (GREETING, [], "stop")


@feature("chats with a template that knows no tools", model=PLAIN)
def plain_chat(client, model):
    answer = client.ask(model, asking())
    assert (answer.thoughts, answer.text) == ("", GREETING)


feature("tools with that template", "tools", model=PLAIN)(tools)


@feature("`tool_choice` `required` with that template", "tool_choice", "tools", model=PLAIN)
def required_tool_of_plain(client, model):
    """A grammar alone would force a call too, of a tool that the model has never seen."""
    question = asking(tools=[STRICT_RING], tool_choice="required")
    answer = client.ask(model, question)
    assert answer.calls == [AT_DOOR]
    assert answer.prompt_tokens > client.ask(model, replace(question, tools=(), tool_choice=None)).prompt_tokens


feature("a tool's result with that template", "tools", model=PLAIN)(tool_result)


# --- sampling and log probabilities ----------------------------------------------------------------
def complete_chat(client, model: str, text: str = "Hi", **more) -> list[str]:
    completion = client.openai.chat.completions.create(model=model, messages=asking(text).messages, **more)
    return [choice.message.content.strip() for choice in completion.choices]


@feature("`n`", "n is", model=PLAIN, clients=CHAT)
def several_choices(client, model):
    assert complete_chat(client, model, n=2, temperature=0.1, max_tokens=9) == [GREETING, GREETING]


@feature("`logit_bias`", "logit_bias", model=PLAIN, clients=CHAT)
def logit_bias(client, model):
    (token,) = tokenize("z")
    assert complete_chat(client, model, logit_bias={token: 20}, temperature=0, max_tokens=3) == ["zzz"]


@feature("`frequency_penalty`", "frequency_penalty", model=PLAIN, clients=CHAT)
def frequency_penalty(client, model):
    (text,) = complete_chat(client, model, parrots.ENDLESS, frequency_penalty=2, temperature=0, max_tokens=12)
    assert 1 <= text.count("lala") <= 3


def approximately(expected):
    """Some engines compute with 16 bits, and the built-in one rounds the weights to 8."""
    return pytest.approx(expected, abs=0.1)


@feature("log probabilities", "logprobs", model=PLAIN, clients=CHAT | CHAT_STREAM)
def log_probabilities(client, model):
    request = {"model": model, "messages": asking().messages, "temperature": 0, "max_tokens": 2}
    answer = client.openai.chat.completions.create(**request, logprobs=True, top_logprobs=2, stream=client.streams)
    choices = [choice for chunk in (answer if client.streams else [answer]) for choice in chunk.choices]
    entries = [entry for choice in choices if choice.logprobs for entry in choice.logprobs.content or ()]
    assert [entry.token for entry in entries] == ["Hello", " dear"]
    for last, entry in zip((parrots.PAUSE, "Hello"), entries, strict=True):
        expected = [log_probability(last, word) for word in (entry.token, parrots.END)]
        assert entry.logprob == approximately(expected[0])
        assert [likely.logprob for likely in entry.top_logprobs] == approximately(expected)


@feature("log probabilities of a prompt, with `echo`", "echo", clients=CHAT)
def echo(client, model):
    words = ["Hello", " dear", parrots.BEGUN, " upon"]
    prompt = "".join(words[:-1])
    answer = client.openai.completions.create(
        model=model, prompt=prompt, echo=True, logprobs=1, max_tokens=1, temperature=0
    )
    (choice,) = answer.choices
    assert (choice.text, choice.logprobs.tokens) == ("".join(words), words)
    first, *others = choice.logprobs.token_logprobs
    assert first is None
    assert others == approximately([*map(log_probability, words, words[1:])])


# --- adapters and embeddings -----------------------------------------------------------------------
@feature("LoRA adapters", "adapters", model=ADAPTER)
def adapter(client, model):
    assert client.ask(model, asking()).text == parrots.ADAPTED_GREETING
    assert client.ask(PARROT, asking()).text == GREETING


def check_vectors(answer, *texts: str) -> None:
    assert [entry.index for entry in answer.data] == [*range(len(texts))]
    vectors = [entry.embedding for entry in answer.data]
    np.testing.assert_allclose(vectors, [*map(word_encoder.embed, texts)], atol=0.005)
    assert answer.usage.prompt_tokens == sum(len(text.split()) + 2 for text in texts)


LONG_TEXT = "parcel " * 40 + "truck " * 40


@feature("embeddings, with their usage", "embedding", model=ENCODER, clients=CHAT)
def embeddings(client, model):
    texts = ["where is my parcel", "truck"]
    check_vectors(client.openai.embeddings.create(model=model, input=texts), *texts)  # in base64
    check_vectors(client.openai.embeddings.create(model=model, input=texts[0], encoding_format="float"), texts[0])
    assert len(client.openai.embeddings.create(model=model, input=["truck"] * 1025).data) == 1025
    with pytest.raises(openai.BadRequestError) as refused:
        client.openai.embeddings.create(model=model, input=LONG_TEXT)
    assert refused.value.code == "context_length_exceeded"


@feature("`input_type` for embeddings", "input_type", "embedding", model=ENCODER, clients=CHAT)
def input_type(client, model):
    for kind, prompt in word_encoder.PROMPTS.items():
        answer = client.openai.embeddings.create(model=model, input="my parcel", extra_body={"input_type": kind})
        check_vectors(answer, f"{prompt}my parcel")


@feature("`truncate` for embeddings", "truncate", "embedding", model=ENCODER, clients=CHAT)
def truncate(client, model):
    words, room = LONG_TEXT.split(), word_encoder.CONTEXT - 2
    for side, kept in (True, words[:room]), ("START", words[-room:]):
        answer = client.openai.embeddings.create(model=model, input=LONG_TEXT, extra_body={"truncate": side})
        check_vectors(answer, " ".join(kept))


feature("embeddings of a BERT with mean pooling", "pooling", "embedding", model=MEAN_ENCODER, clients=CHAT)(embeddings)
