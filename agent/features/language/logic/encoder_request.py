"""Reads requests for embeddings and for the relevance of documents.

As in requests for text, an unsupported parameter that would change the answer is refused by name.

Source: OpenAI API reference, "Create embeddings"; Jina AI and Cohere API references, "Rerank" and "Embed"; vLLM's
"Score API"; huggingface/text-embeddings-inference ``core/src/tokenization.rs``.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from agent.features.language.logic.api_limits import TEXTS_MAX
from agent.foundation.errors import UsageError

TOKEN_MAX: Final = (1 << 31) - 1
PROMPT_SYNONYMS: Final = (("query", "search_query"), ("document", "passage", "corpus", "search_document"))
"""What models and APIs call the prefixes of the two sides of a search."""
PROMPT_KEYS: Final = ("input_type", "prompt_name")
"""Cohere's and sentence-transformers' names of the parameter that chooses a prefix."""
PROMPTS_NOTE: Final = "atoll.language.prompts"
"""Key of the prefixes in the model's file. Earlier releases ignore a note, but would refuse another setting."""
ONLY_FIRST: Final = "atoll_only_first"
"""Key of ``EmbeddingRequest.only_first``. Sites before 0.5 refuse it by name."""
BASE64_NUMBER_BYTES: Final = 16 / 3
ITEM_BYTES: Final = 64
"""The JSON around a vector in an answer."""

_WITHOUT_EFFECT: Final = frozenset({"model", "task", "user", "request_id", "priority", "keep_alive"})
TRUNCATION_KEYS: Final = ("truncate", "truncation_direction", "truncate_prompt_tokens", "truncation_side")
PAIR_TRUNCATION_KEYS: Final = ("max_tokens_per_query", "max_tokens_per_doc")

Text: TypeAlias = str | tuple[int, ...]
"""A text, or its tokens."""


@dataclass(frozen=True, slots=True)
class Truncation:
    """How texts are cut. Whatever these limits say, no text keeps more tokens than the model takes."""

    tokens_max: int = TOKEN_MAX
    """The most tokens that the model reads at once, including its special tokens."""
    is_left: bool = False
    """Whether the beginning is dropped, and not the end."""
    each_max: tuple[int, ...] = (TOKEN_MAX, TOKEN_MAX)
    """Most tokens of the query, and of a document."""


@dataclass(frozen=True, slots=True)
class EmbeddingRequest:
    """Texts whose vectors are wanted."""

    texts: tuple[Text, ...]
    is_base64: bool
    """Whether each vector is wanted as little-endian 32-bit floats in base64, and not as a list of numbers."""
    dimensions: int | None
    """Length of the vectors; None: that of the model."""
    truncation: Truncation | None = None
    """None: a text that is too long is refused."""
    prompt_name: str | None = None
    """Which of the model's prefixes stands before each text; None: its default."""
    only_first: int | None = None
    """So many texts are answered. The others are only checked, because the gateway will ask for them next."""


@dataclass(frozen=True, slots=True)
class RerankRequest:
    """Documents whose relevance to a query is wanted."""

    query: str
    documents: tuple[str, ...]
    top_n: int
    """How many of the best are wanted."""
    has_documents: bool
    """Whether the answer repeats the documents."""
    truncation: Truncation | None = None
    """None: a document that is too long is refused."""


def read_embedding_request(content: Any) -> EmbeddingRequest:
    """Check the body of a request for embeddings.

    Raises:
        UsageError: the text names the parameter.
    """
    given = _given(
        content, {"input", "encoding_format", "dimensions", ONLY_FIRST, *PROMPT_KEYS, *TRUNCATION_KEYS}, "input"
    )
    encoding = given.get("encoding_format", "float")
    if encoding not in ("float", "base64"):
        raise UsageError("encoding_format is neither float nor base64", why=f"given {encoding!r:.40}")
    texts = given["input"]
    if isinstance(texts, str) or (isinstance(texts, list) and texts and is_token(texts[0])):
        texts = [texts]
    _check_list(texts, "input")
    return EmbeddingRequest(
        tuple(read_text(text, f"input[{index}]") for index, text in enumerate(texts)),
        encoding == "base64",
        _count(given, "dimensions"),
        read_truncation(given),
        read_prompt_name(given),
        _count(given, ONLY_FIRST),
    )


def read_prompt_name(given: Mapping[str, Any]) -> str | None:
    """Return which of the model's prefixes a request asks for; None if it leaves that to the model."""
    names = [given[key] for key in PROMPT_KEYS if key in given]
    if len(names) > 1 or not all(isinstance(name, str) for name in names):
        raise UsageError("the request does not name one prefix", mend='send only "input_type": "query" or "document"')
    return names[0] if names else None


def choose_prompt(prompts: Mapping[str, str], name: str) -> str:
    """Return the prefix that a request has named; empty if the model needs none for that side of a search."""
    synonyms = next((names for names in PROMPT_SYNONYMS if name in names), ())
    if not synonyms and name not in prompts:
        raise UsageError(f"the model has no prefix {name!r:.80}", why=f"it takes the names {', '.join(prompts)}")
    return next(filter(None, map(prompts.get, (name, *synonyms))), "")


def read_rerank_request(content: Any) -> RerankRequest:
    """Check the body of a request for the relevance of documents.

    Raises:
        UsageError: the text names the parameter.
    """
    known = {"query", "documents", "top_n", "return_documents", *TRUNCATION_KEYS, *PAIR_TRUNCATION_KEYS}
    given = _given(content, known, "query", "documents")
    if not isinstance(given["query"], str):
        raise UsageError("query is not a text")
    _check_list(given["documents"], "documents")
    has_documents = given.get("return_documents", False)
    if not isinstance(has_documents, bool):
        raise UsageError("return_documents is neither true nor false")
    top_n = _count(given, "top_n")
    return RerankRequest(
        given["query"],
        tuple(_document(document, f"documents[{index}]") for index, document in enumerate(given["documents"])),
        TEXTS_MAX if top_n is None else top_n,
        has_documents,
        read_truncation(given),
    )


def read_truncation(given: Mapping[str, Any]) -> Truncation | None:
    """Return the truncation that the request asks for, in the terms of Cohere, vLLM or Text Embeddings Inference."""
    wanted = given.get("truncate", False)
    word = wanted.upper() if isinstance(wanted, str) else ""
    if not isinstance(wanted, bool) and word not in ("NONE", "START", "END"):
        raise UsageError("truncate is neither true, false, NONE, START nor END", why=f"given {wanted!r:.40}")
    is_left = word == "START"
    for name in ("truncation_direction", "truncation_side"):
        side = str(given.get(name, "right"))
        if side.lower() not in ("left", "right"):
            raise UsageError(f"{name} is neither left nor right", why=f"given {side!r:.40}")
        is_left |= side.lower() == "left"
    # In vLLM, -1 means as many as the model takes, and 0 for a query or a document means no limit.
    is_all = given.get("truncate_prompt_tokens") == -1
    tokens_max = TOKEN_MAX if is_all else _count(given, "truncate_prompt_tokens")
    each = [None if given.get(name) == 0 else _count(given, name) for name in PAIR_TRUNCATION_KEYS]
    if not (wanted is True or word in ("START", "END") or tokens_max or any(each)):
        return None
    return Truncation(tokens_max or TOKEN_MAX, is_left, tuple(limit or TOKEN_MAX for limit in each))


def _given(content: Any, known: Collection[str], *needed: str) -> dict[str, Any]:
    if not isinstance(content, dict):
        mend = "use /v1/embeddings or /v1/rerank, or embed or rerank of `atoll` or the client"
        raise UsageError("the request is not a JSON object", mend=mend)
    given = {name: value for name, value in content.items() if value is not None}
    for name in given:
        if name not in known and name not in _WITHOUT_EFFECT:
            raise UsageError(f"{name!r:.80} is not supported", mend="leave it out")
    for name in needed:
        if name not in given:
            raise UsageError(f"the request has no {name}")
    return given


def _check_list(value: Any, name: str) -> None:
    if not isinstance(value, list):
        raise UsageError(f"{name} is not a list of texts", why=f"given {value!r:.40}")
    if len(value) > TEXTS_MAX:
        raise UsageError(
            f"{name} has {len(value)} texts", why=f"the limit is {TEXTS_MAX}", mend="send several requests"
        )


def is_token(value: Any) -> bool:
    """Whether a value can be the number of a token."""
    return type(value) is int and 0 <= value <= TOKEN_MAX


def read_text(value: Any, where: str) -> Text:
    """Return a text or its tokens; ``where``: its name in the error for anything else."""
    if isinstance(value, str):
        return value
    if isinstance(value, list) and value and all(map(is_token, value)):
        return tuple(value)
    raise UsageError(f"{where} is neither a text nor a list of tokens", why=f"given {value!r:.40}")


def _document(value: Any, where: str) -> str:
    text = value.get("text") if isinstance(value, dict) else value
    if not isinstance(text, str):
        raise UsageError(f"{where} is neither a text nor an object with one as text")
    return text


def _count(given: Mapping[str, Any], name: str) -> int | None:
    value = given.get(name)
    if value is not None and (type(value) is not int or value < 1):
        raise UsageError(f"{name} is not a whole number from 1", why=f"given {value!r:.40}")
    return value
