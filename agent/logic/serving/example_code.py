"""Writes an example request as a command of curl, or as a Python program."""

import shlex
from collections.abc import Mapping
from pathlib import PurePath
from typing import Any

from agent.logic.serving.example_requests import ExampleRequest, Repeated, Upload, compact_json
from agent.logic.serving.model_signature import Signature
from agent.logic.serving.python_function_signature import kinds_of

TOKEN_VARIABLE = "ATOLL_TOKEN"  # noqa: S105 - the name of a variable
"""The examples read the token from the environment, so that they can be shared."""
INLINE_CHARS_MAX = 1000
"""curl reads a longer body from a file."""
LINE_CHARS_MAX = 56
"""A longer value gets a line for each of its parts."""
_ANSWER_FILES = {"image": "answer.png", "audio": "answer.wav", "file": "answer.bin"}
_OPENAI_CALLS = {
    "/v1/chat/completions": ("chat.completions", "choices[0].message.content"),
    "/v1/completions": ("completions", "choices[0].text"),
    "/v1/embeddings": ("embeddings", "data[0].embedding"),
}
"""The method of OpenAI's client for each path, and the part of its result that is printed."""


def name_files(request: ExampleRequest, signature: Signature) -> list[str]:
    """Return the names of the files that curl reads."""
    if request.is_form:
        return [*dict.fromkeys(upload.name for upload in request.uploads.values())]
    is_long = request.repeated_count > INLINE_CHARS_MAX or len(compact_json(request.fields)) > INLINE_CHARS_MAX
    return [f"{signature.name}.json"] if is_long else []


def make_files(request: ExampleRequest, signature: Signature) -> dict[str, bytes]:
    """Return the content of those files by their names."""
    if request.is_form:
        return {upload.name: upload.content for upload in request.uploads.values()}
    return {name: compact_json(request.fields).encode() for name in name_files(request, signature)}


def list_form_fields(request: ExampleRequest, folder: PurePath) -> list[str]:
    """Return the fields as ``NAME=VALUE`` and ``NAME=@FILE``."""
    texts = request.form_texts
    return [
        f"{name}={texts[name]}" if name in texts else f"{name}=@{folder / value.name}"
        for name, value in request.fields.items()
    ]


def write_curl(
    url: str,
    request: ExampleRequest,
    signature: Signature,
    folder: PurePath,
    *,
    needs_token: bool = False,
    separator: str = " ",
) -> str:
    """Return the command for a POSIX shell. ``folder`` has the files, and ``separator`` stands before each option."""
    parts = [shlex.join(["curl", url + request.path])]
    if needs_token:
        parts.append(f'-H "Authorization: Bearer ${TOKEN_VARIABLE}"')
    if request.is_form:
        for field, value in zip(list_form_fields(request, folder), request.fields.values(), strict=True):
            parts.append(shlex.join(["-F" if isinstance(value, Upload) else "--form-string", field]))
    else:
        files = name_files(request, signature)
        parts.append(shlex.join(["-d", f"@{folder / files[0]}" if files else compact_json(request.fields)]))
    if file := _name_answer_file(signature):
        parts.append(f"-o {file}")
    return separator.join(parts)


def write_python(url: str, request: ExampleRequest, signature: Signature, *, needs_token: bool = False) -> str:
    """Return a program that uses OpenAI's client if that has a method for the request, and otherwise ``requests``."""
    token = f'os.environ["{TOKEN_VARIABLE}"]' if needs_token else ""
    write = _write_with_openai if request.path in _OPENAI_CALLS else _write_with_requests
    return "\n".join([*(["import os"] if token else []), *write(url, request, token, _name_answer_file(signature))])


def _write_with_openai(url: str, request: ExampleRequest, token: str, _answer_file: str) -> list[str]:
    method, printed = _OPENAI_CALLS[request.path]
    return [
        "from openai import OpenAI",
        "",
        "client = OpenAI(",
        f"    base_url={_literal(f'{url}/v1')},",
        f"    api_key={token or _literal('unused')},",
        ")",
        f"response = client.{method}.create(",
        *(f"    {name}={_literal(value)}," for name, value in request.fields.items()),
        ")",
        f"print(response.{printed})",
    ]


def _write_with_requests(url: str, request: ExampleRequest, token: str, answer_file: str) -> list[str]:
    arguments = [_literal(url + request.path)]
    if token:
        arguments.append(f'headers={{"Authorization": "Bearer " + {token}}}')
    if not request.is_form:
        arguments.append(f"json={_literal(request.fields)}")
    else:
        arguments.append(f"files={_literal(request.uploads)}")
        if request.form_texts:
            arguments.append(f"data={_literal(request.form_texts)}")
    ending = ["print(response.text)"]
    if answer_file:
        ending = [f'with open("{answer_file}", "wb") as file:', "    file.write(response.content)"]
    return [
        "import requests",
        "",
        "response = requests.post(",
        *(f"    {argument}," for argument in arguments),
        ")",
        "if not response.ok:",
        "    raise RuntimeError(response.text)",
        *ending,
    ]


def _literal(value: Any, indent: str = "    ") -> str:
    """Return a Python expression for the value, which stands in a line with this indentation."""
    inner = indent + "    "
    if isinstance(value, Mapping):
        return _enclose("{}", [f"{_literal(key)}: {_literal(child, inner)}" for key, child in value.items()], indent)
    if isinstance(value, list):
        items = [_literal(child, inner) for child in value]
        is_flat = not any(isinstance(child, Mapping | list) for child in value)
        return f"[{', '.join(items)}]" if is_flat else _enclose("[]", items, indent)
    if isinstance(value, Repeated):
        return f"[{_literal(value.element)}] * {value.count}"
    if isinstance(value, Upload):
        return f'open({_literal(value.name)}, "rb")'
    text = repr(value)
    is_plain_text = isinstance(value, str) and '"' not in value and "'" not in value
    return f'"{text[1:-1]}"' if is_plain_text else text


def _enclose(brackets: str, items: list[str], indent: str) -> str:
    opening, closing = brackets[0], brackets[1]
    if len(line := ", ".join(items)) <= LINE_CHARS_MAX and "\n" not in line:
        return opening + line + closing
    return "\n".join([opening, *(f"{indent}    {item}," for item in items), indent + closing])


def _name_answer_file(signature: Signature) -> str:
    """Return where a response goes that would garble the terminal; empty for any other."""
    outputs = [*kinds_of(signature).outputs.values()]
    return _ANSWER_FILES.get(outputs[0], "") if len(outputs) == 1 else ""
