"""Recognizes a request in Hugging Face's form, and translates it for pipelines, trained models and Python models."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from agent.features.pipelines.logic.hugging_face.language_tasks import translate_language
from agent.features.pipelines.logic.hugging_face.translation import Translation
from agent.foundation.errors import UsageError
from agent.logic.bundles.cell_values import MISSING
from agent.logic.bundles.column_kinds import column_name
from agent.logic.serving.error_responses import TooLarge
from agent.logic.serving.hugging_face_requests import CLIENT, JSON_STARTS, may_be_translated
from agent.logic.serving.json_size_limits import check_json_nesting
from agent.logic.serving.json_with_nan import write_json
from agent.logic.serving.model_signature import LANGUAGE, Signature
from agent.logic.serving.named.input_conversion import ROWS_MAX
from agent.logic.serving.named.model_names import INTEGER, NUMBER, TEXT, ModelNames, names_of
from agent.logic.serving.named.rows import RowReader
from agent.logic.serving.onnx.ultralytics_signature import picture_signature
from agent.logic.serving.plain_input_conversion import infer_request, is_json_type, json_if_any, only_input
from agent.logic.serving.python_function_signature import LIST_LENGTH_MAX, kinds_of
from agent.logic.serving.transcribers import is_transcriber

_NESTED: Final = ("parameters", "generation_parameters", "generate_kwargs")


def translate(
    body: bytes, content_type: str, user_agent: str, signature: Signature, ignored: Sequence[str] = ()
) -> Translation | None:
    """Return None if the request is not in Hugging Face's form, or the model takes it as it is.

    ``ignored``: as for ``infer_request``.

    Raises:
        UsageError: it has that form, but does not fit the model.
    """
    if not may_be_translated(body, user_agent):
        return None
    if CLIENT in user_agent and not body.startswith(JSON_STARTS):
        return Translation(body, partial(_file_answer, signature), content_type)
    content = json_if_any(body) or {}
    key = "inputs" if "inputs" in content else "table"
    if key not in content:
        return None
    if CLIENT in user_agent:
        may_be_value = _only_kind(signature) == "json"
    else:
        may_be_value = not is_json_type(content_type) and _may_be_text(content, signature)
        is_own = _takes_unchanged(signature, names_of(signature), key) or _is_own_request(content, signature)
        if is_own or key in ignored or (may_be_value and key == "table"):
            return None
    if may_be_value:
        return _translate_if_it_fits(content, key, signature, body, ignored)
    return _translate_object(content, key, signature, body)


def _translate_if_it_fits(
    content: dict[str, Any], key: str, signature: Signature, body: bytes, ignored: Sequence[str]
) -> Translation | None:
    """Translate a body that may also be the value of the only input, if all of it is a request for this model."""
    inputs = content[key]
    # Too long a list is still a list, and its sender has to hear of the limit.
    is_too_long = isinstance(inputs, list) and len(inputs) > LIST_LENGTH_MAX and bool(kinds_of(signature).lists)
    try:
        translation = _translate_object(content, key, signature, body)
        if not is_too_long:
            infer_request(translation.body, translation.content_type, signature, ignored)
    except UsageError:
        return None
    return translation


def _only_kind(signature: Signature) -> str:
    """Return the kind of the input that a body without names is for; empty if the model has none."""
    if signature.platform == LANGUAGE or names_of(signature) is not None:
        return ""
    return kinds_of(signature).inputs.get(only_input(signature), "")


def _may_be_text(content: Mapping[str, Any], signature: Signature) -> bool:
    """Whether the whole object could be the text or file that the model takes."""
    return _only_kind(signature) in ("text", "file") and content.keys().isdisjoint(kinds_of(signature).inputs)


def _is_own_request(content: Mapping[str, Any], signature: Signature) -> bool:
    """Whether the object is a language model's request or a complete row, which may have further keys."""
    if signature.platform == LANGUAGE:
        return not content.keys().isdisjoint(("request", "messages", "prompt", "input", "documents"))
    names = names_of(signature)
    return names is not None and bool(names.columns) and RowReader(names).has_all_columns(content)


def _translate_object(content: dict[str, Any], key: str, signature: Signature, body: bytes) -> Translation:
    check_json_nesting(content, body)
    names = names_of(signature)
    inputs = content.pop(key)
    options = _options(content)
    if signature.platform == LANGUAGE:
        return translate_language(inputs, options, signature, has_parameters="parameters" in content)
    if names is not None and names.columns:
        return _for_columns(inputs, options, names, body)
    return _for_inputs(inputs, options, picture_signature(signature) or signature, body)


def _takes_unchanged(signature: Signature, names: ModelNames | None, key: str) -> bool:
    """Whether the key may be the model's own, or the model has no task."""
    kinds = kinds_of(picture_signature(signature) or signature).inputs
    if key in kinds or (names is not None and any(column.name == key for column in names.columns)):
        return True
    if signature.platform == LANGUAGE or names is not None:
        return False
    return kinds.get(only_input(signature)) == "json" or {*kinds.values()} <= {"tensor"}


def _options(content: Mapping[str, Any]) -> dict[str, Any]:
    """Return the parameters of all levels. ``options`` is only about the caches of Hugging Face's own service."""
    options = {name: value for name, value in content.items() if name != "options"}
    for name in _NESTED:
        if not isinstance(inner := options.pop(name, None) or {}, dict):
            raise UsageError(f"{name} is not a JSON object", why=f"given {inner!r:.40}")
        options |= inner
    return options


def _for_inputs(inputs: Any, options: dict[str, Any], signature: Signature, body: bytes) -> Translation:
    kinds = kinds_of(signature).inputs
    if ("task", "text-generation") in signature.notes:  # the client also sends the options that are turned off
        options = {name: value for name, value in options.items() if value or name in kinds}
    first = next((name for name in kinds if name not in options), "inputs")
    has_names = isinstance(inputs, dict) and not kinds.keys().isdisjoint(inputs)
    fields = options | (inputs if has_names else {first: inputs})
    convert: Any = partial(_file_answer, signature)
    if kinds.get(first) == "text":
        has_list = any(isinstance(value, list) for name, value in fields.items() if kinds.get(name) == "text")
        convert = _rated_labels if "candidate_labels" in fields else partial(_text_answer, is_list=has_list)
    return Translation(write_json(fields, like=body), convert)


def _for_columns(inputs: Any, options: dict[str, Any], names: ModelNames, body: bytes) -> Translation:
    unknown = options.keys() - {"top_k"}
    if unknown:
        raise UsageError(f"{min(unknown)!r:.80} is not supported for this model", mend="leave it out")
    if isinstance(inputs, dict):
        table = inputs
        if isinstance(inputs.get("data"), dict):
            table = inputs["data"]
        rows = _rows(table, names)
        return Translation(write_json(rows, like=b"NaN"), _predictions)

    top_k = options.get("top_k")
    column = names.columns[0]
    if top_k is not None and (type(top_k) is not int or top_k < 1):
        raise UsageError("top_k is not a whole number from 1", why=f"given {top_k!r:.40}")
    is_list = isinstance(inputs, list)
    cells = inputs if is_list else [inputs]
    rows = _rows({column.name: cells}, names)

    def convert(answers: Any) -> Any:
        labels = [_best_classes(answer, top_k) for answer in answers]
        if is_list or column.type == TEXT:
            return labels
        return labels[0]

    return Translation(write_json(rows, like=body), convert)


def _rows(table: Mapping[str, Any], names: ModelNames) -> list[dict[str, Any]]:
    if not all(isinstance(cells, list) for cells in table.values()) or len({*map(len, table.values())}) != 1:
        raise UsageError("the table's columns are not lists of one length")
    if (count := max(map(len, table.values()))) > ROWS_MAX:
        raise TooLarge(f"{count} rows are too many", why=f"the limit is {ROWS_MAX}", mend="send several requests")
    numeric = {column.name.replace(" ", "_") for column in names.columns if column.type in (NUMBER, INTEGER)}
    columns = (
        map(_number, cells) if column_name(name).replace(" ", "_") in numeric else cells
        for name, cells in table.items()
    )
    return [dict(zip(table, cells, strict=True)) for cells in zip(*columns, strict=True)]


def _number(cell: Any) -> Any:
    """Read a number that is written as a text, as in the tables of Hugging Face's manual."""
    if isinstance(cell, str):
        with suppress(ValueError):
            return None if cell.strip().lower() in MISSING else int(cell) if cell.isdigit() else float(cell)
    return cell


def _predictions(answers: Any) -> Any:
    """Return the class or the only value of each row."""
    if not all(isinstance(answer, dict) for answer in answers):
        return answers
    return [next(iter(answer.values())) if len(answer) == 1 else answer.get("class", answer) for answer in answers]


def _best_classes(answer: Any, top_k: int | None = None) -> Any:
    match answer:
        case {"class": _, "probabilities": dict() as scores}:
            best = sorted(scores, key=lambda label: -scores[label])[:top_k]
            return [{"label": label, "score": scores[label]} for label in best]
        case {"label": _, "score": _}:
            return [answer]
        case _:
            return answer


def _file_answer(signature: Signature, answer: Any) -> Any:
    return {"text": answer} if isinstance(answer, str) and is_transcriber(signature) else _best_classes(answer)


def _text_answer(answer: Any, *, is_list: bool) -> Any:
    """Give a classifier's answer one list of labels for each text, even for a single one."""
    if is_list:
        return [*map(_best_classes, answer)]
    match _best_classes(answer):
        case [{"label": _, "score": _}, *_] as labels:
            return [labels]
        case _:
            return answer


def _rated_labels(answer: Any) -> Any:
    match answer:
        case {"labels": labels, "scores": scores}:
            return [{"label": label, "score": score} for label, score in zip(labels, scores, strict=True)]
        case list():
            return [*map(_rated_labels, answer)]
        case _:
            return answer
