"""The OpenAPI document of one model: what ``ask`` takes and gives, field by field.

Tools that read it show a form for the model, with buttons for its files.
"""

from typing import Any

from agent.gateway.requests.authorization import RUN_MODEL, Scope
from agent.gateway.rest.open_inference_schemas import ASK
from agent.gateway.rest.openapi import Schema, describe, envelope
from agent.logic.serving.form_data import MULTIPART
from agent.logic.serving.model_signature import FREE, Signature, TensorSpec
from agent.logic.serving.named.model_names import IMAGE, TEXT, ModelNames, names_of
from agent.logic.serving.named.schemas import answer_schema, one_or_several, row_schema
from agent.logic.serving.onnx.ultralytics_signature import picture_signature
from agent.logic.serving.plain_output_conversion import JSON, TYPES
from agent.logic.serving.python_function_signature import Kind, kinds_of

_FILES = {"image": "image/*", "audio": "audio/wav", "file": "application/octet-stream"}
_VALUES = {"bool": "boolean", "integer": "integer", "float": "number", "bytes": "string"}


def model_document(signature: Signature, *, is_token_required: bool) -> Schema:
    """Return the document as Python objects."""
    signature = picture_signature(signature) or signature
    kinds, name = kinds_of(signature), signature.name
    scope = Scope(*RUN_MODEL.needs({"model": name}))
    described = describe("POST", "/v2/models/{model}/ask", scope, ASK, is_token_required=is_token_required)
    inputs = {spec.name: (spec, kinds.inputs[spec.name]) for spec in signature.inputs}
    required = [field for field in inputs if field not in kinds.optional]
    content = {
        MULTIPART: {"schema": _object(inputs, required, is_form=True)},
        JSON: {"schema": _object(inputs, required)},
    }
    fields = content[JSON]["schema"]["properties"]  # tools would show no button for a file in a form with a choice
    fields |= {
        field: {"anyOf": [fields[field], {"type": "array", "items": fields[field]}]}
        for field in kinds.lists & fields.keys()
    }
    if len(required) == 1 and (file := _FILES.get(inputs[required[0]][1])):
        content[file] = {}
    described["requestBody"] = {"required": bool(required), "content": content}
    outputs = {spec.name: (spec, kinds.outputs[spec.name]) for spec in signature.outputs}
    answer = _answer(outputs, is_stream=kinds.is_stream)
    described["responses"]["200"] = {**ASK["responses"]["200"], "content": answer}
    if (names := names_of(signature)) is not None and names.columns:
        _add_names(names, content, answer)
    return envelope(f"Atoll: the model {name}", {f"/v2/models/{name}/ask": {"post": described}})


def _add_names(names: ModelNames, request: Schema, response: Schema) -> None:
    """Add a trained model's rows to the request's schema and its answers to the response's, before the tensors."""
    request[JSON]["schema"] = {"anyOf": [*one_or_several(row_schema(names)), request[JSON]["schema"]]}
    request[MULTIPART]["schema"] = row_schema(names, is_form=True)
    types = [column.type for column in names.columns]
    if types in ([IMAGE], [TEXT]):
        request[_FILES["image"] if types == [IMAGE] else "text/plain"] = {}
    elif not names.argument:
        request["text/csv"] = {}
    if (answer := answer_schema(names)) is not None:
        answers = one_or_several(answer)
        response[JSON]["schema"] = {"anyOf": [*answers, response[JSON]["schema"]]}


def _answer(outputs: dict[str, tuple[TensorSpec, Kind]], *, is_stream: bool) -> Schema:
    if len(outputs) == 1:
        ((spec, kind),) = outputs.values()
        content_type, schema = TYPES[kind].partition(";")[0], _field(spec, kind)
    else:
        content_type, schema = JSON, _object(outputs, list(outputs))
    if is_stream:
        text = "One event for each answer, with JSON as its data"
        return {"text/event-stream": {"schema": {"type": "string", "description": text}}}
    return {content_type: {} if content_type in _FILES.values() else {"schema": schema}}


def _object(fields: dict[str, tuple[TensorSpec, Kind]], required: list[str], *, is_form: bool = False) -> Schema:
    properties = {name: _field(*field, is_form=is_form) for name, field in fields.items()}
    return {"type": "object", "properties": properties, "required": required}


def _field(spec: TensorSpec, kind: Kind, *, is_form: bool = False) -> Schema:
    """Describe the value of an input or output."""
    if kind in _FILES:
        if is_form:
            return {"type": "string", "format": "binary", "contentMediaType": _FILES[kind]}
        return {"type": "string", "contentEncoding": "base64", "contentMediaType": _FILES[kind]}
    if kind != "tensor":
        return {"type": "string"} if kind == "text" else {}
    schema: dict[str, Any] = {"type": _VALUES[spec.datatype.kind]}
    for size in reversed(spec.shape):
        schema = {"type": "array", "items": schema}
        if size != FREE:
            schema |= {"minItems": size, "maxItems": size}
    return schema | {"description": f"{spec.datatype.name} {list(spec.shape)}"}
