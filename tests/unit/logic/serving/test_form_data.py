"""Forms as curl, browsers and Python's clients send them."""

from email.message import EmailMessage
from email.policy import HTTP

import pytest

from agent.foundation.errors import UsageError
from agent.logic.serving.form_data import FIELDS_MAX, FormField, read_multipart, read_urlencoded

TYPE = "multipart/form-data; boundary=------------------------2f1"
MARK = b"--------------------------2f1"


def form(*parts: bytes) -> bytes:
    return b"".join(MARK + b"\r\n" + part + b"\r\n" for part in parts) + MARK + b"--\r\n"


def test_fields_and_files_keep_their_bytes_and_order() -> None:
    body = form(
        b'Content-Disposition: form-data; name="image"; filename="a.jpg"\r\n'
        b"Content-Type: image/jpeg\r\n\r\n\xff\xd8\r\n--\r\n\0",
        b'content-disposition: form-data; name="t"\r\n\r\n',
        b'Content-Disposition: form-data; name="\xc3\xbc"\r\n\r\n1',
        b"Content-Disposition: form-data; name=t\r\n\r\n2",
    )
    expected = [
        FormField("image", b"\xff\xd8\r\n--\r\n\0"),
        FormField("t", b""),
        FormField("ü", b"1"),
        FormField("t", b"2"),
    ]
    assert read_multipart(body, TYPE) == expected
    assert read_multipart(b"to be ignored\r\n" + body, TYPE) == expected


def test_a_name_may_be_encoded_as_aiohttp_does_it() -> None:
    body = form(b"Content-Disposition: form-data; name*=utf-8''gr%C3%B6%C3%9Fe\r\n\r\n1")
    assert read_multipart(body, TYPE) == [FormField("größe", b"1")]


def test_files_that_were_not_chosen_count_towards_the_limit() -> None:
    empty = b'Content-Disposition: form-data; name="image"; filename=""\r\n\r\n'
    with pytest.raises(UsageError, match="more than"):
        read_multipart(form(*[empty] * (FIELDS_MAX + 1)), TYPE)


def test_a_malformed_form_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(UsageError, match="in its field 1"):
        read_multipart(form(b"no header\r\n\r\nabc"), TYPE)
    assert caplog.records == []


def test_a_file_that_was_not_chosen_is_no_field() -> None:
    head = b'Content-Disposition: form-data; name="image"; filename=""\r\n'
    head += b"Content-Type: application/octet-stream\r\n\r\n"
    assert read_multipart(form(head), TYPE) == []
    assert read_multipart(MARK + b"--\r\n", TYPE) == []


@pytest.mark.parametrize(
    ("body", "content_type", "told"),
    [
        (form(), "multipart/form-data", "names no boundary"),
        (b"{}", TYPE, "does not occur in the body"),
        (form(), "multipart/form-data; boundary=\udcff", "does not occur in the body"),
        (form(b"Content-Disposition: form-data; name=t\r\n\r\nabc")[:-9], TYPE, "in its field 1"),
        (form(b"X: " + b"a" * 10_000 + b"\r\n\r\nabc"), TYPE, "in its field 1"),
        (form((b"X: " + b"a" * 3000 + b"\r\n") * 3 + b"\r\nabc"), TYPE, "in its field 1"),
        (form(b"Content-Type: text/plain\r\n\r\nabc"), TYPE, "field 1 of the form has no name"),
        (form(*[b"Content-Disposition: a; name=t\r\n\r\nabc"] * (FIELDS_MAX + 1)), TYPE, "more than"),
    ],
)
def test_what_is_no_form_is_refused(body: bytes, content_type: str, told: str) -> None:
    with pytest.raises(UsageError, match=told):
        read_multipart(body, content_type)


def test_an_urlencoded_form_is_told_from_other_texts() -> None:
    fields = [FormField("a", b"1 2"), FormField("b", "ü".encode()), FormField("a", b"\xff")]
    assert read_urlencoded(b"a=1+2&b=%C3%BC&a=%FF") == fields
    for other in (b"", b"text", b'{"x": 1}', b"\xff=1", b"a=1&" * (FIELDS_MAX + 1)):
        assert read_urlencoded(other) == []


def test_a_header_that_the_email_package_has_folded_is_read():
    form = EmailMessage(HTTP.clone(max_line_length=78))
    form.set_type("multipart/form-data")
    form.set_boundary("edge")
    part = EmailMessage(form.policy)
    part.add_header("Content-Disposition", "form-data", name="file", filename="a" * 60 + ".txt")
    part.set_payload("one\r\n two")
    form.attach(part)
    body = form.as_bytes().partition(b"\r\n\r\n")[2]
    assert b";\r\n filename" in body
    fields = read_multipart(body, form["Content-Type"])
    assert [(field.name, field.content) for field in fields] == [("file", b"one\r\n two")]


def test_a_boundary_that_is_given_twice_is_refused():
    """Python 3.11 cannot read the header, and 3.14 takes the first one."""
    with pytest.raises(UsageError, match=r"names no boundary|does not occur"):
        read_multipart(form(), "multipart/form-data; boundary*0*=a; boundary*=b")


@pytest.mark.parametrize("parameter", ["{0}*=\0''a", "{0}*=idna''a"])
def test_a_wrongly_encoded_parameter_is_refused(parameter):
    with pytest.raises(UsageError, match="names no boundary"):
        read_multipart(form(), f"multipart/form-data; {parameter.format('boundary')}")
    for given in (parameter.format("name"), f"name=a; {parameter.format('filename')}"):
        with pytest.raises(UsageError, match="wrongly encoded"):
            read_multipart(form(f"Content-Disposition: form-data; {given}\r\n\r\n".encode()), TYPE)
