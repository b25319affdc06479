from dataclasses import replace

from packaging.tags import Tag

from agent.foundation.database_write_requests import Delete, Put
from agent.foundation.ids import Digest, JobId
from agent.logic.bundles.code_bundle import CodeBundle, SourceFile
from agent.logic.bundles.locked_wheels import Wheel
from agent.logic.federation.state import events
from agent.logic.site.code_permission import CodePermission, not_run
from agent.wire.catalog_documents import Job, ModelVersion
from agent.wire.model_kinds import CODE as PYTHON
from agent.wire.model_kinds import LIBRARY, LOAD

CODE = Digest(bytes(range(32)))
SHORT = "000102030405"
JOB = Job(JobId("cancer-00000001"), "code", "patients", (), 1, 1, 1, 0.1, 0, 1, 60.0, "", (), code=CODE)


def bundle(*needs):
    return CodeBundle("a.py", (SourceFile("a.py", b""),), needs).packed()


def test_the_operator_decides_for_each_data_set():
    code = CodePermission({}, {}.get)
    code.read(CODE, bundle())
    assert 'code = "approved"' in code.refusal(JOB, "none")
    assert f"atoll code approve {SHORT}" in code.refusal(JOB, "approved")
    assert code.refusal(JOB, "signers") == ""
    assert code.refusal(replace(JOB, code=b""), "none") == ""


def test_a_library_needs_approval_for_what_it_brings_and_can_always_be_revoked():
    model = ModelVersion("risk", "1", CODE, 1, "onnx", ()).as_kind(LIBRARY)
    wheel = Wheel("lightgbm-4.5.0-py3-none-any.whl", 1, bytes(32))
    packages = CodeBundle("requirements.txt", (SourceFile("requirements.txt", b""),), ("lightgbm==4.5.0",))
    packages = replace(packages, wheels=(wheel,))

    def read(brought, installed):
        code = CodePermission({}, {"lightgbm": installed}.get, tags=[Tag("py3", "none", "any")])
        code.read(CODE, brought.packed())
        return code

    with_code = replace(packages, files=(*packages.files, SourceFile("steps.py", b"")))
    assert "its code is not approved" in read(with_code, "4.5.0").refusal_of_model(model)
    assert "packages of its library are not approved" in read(packages, "4.6.0").refusal_of_model(model)
    code = read(packages, "4.5.0")
    assert code.refusal_of_model(model) == ""
    assert "not approved" in code.refusal_of_model(model.as_kind(PYTHON))  # that worker would run the main file
    code.decide(CODE, 1.0, is_approved=False)
    assert "revoked" in code.refusal_of_model(model)


def test_an_approval_is_stored_and_can_be_revoked():
    code = CodePermission({}, {}.get)
    code.read(CODE, bundle())
    key = f"code_approved {CODE.hex()}"
    refused = f"code_refused {CODE.hex()}"
    assert code.decide(CODE, 7.0, is_approved=True) == (
        Delete("meta", (refused,)),
        Put("meta", {"key": key, "value": 7.0}),
    )
    assert code.refusal(JOB, "approved") == ""
    assert code.decide(CODE, 8.0, is_approved=False) == (
        Delete("meta", (key,)),
        Put("meta", {"key": refused, "value": 8.0}),
    )
    assert "is not approved" in code.refusal(JOB, "approved")
    assert "has revoked it" in code.refusal(JOB, "signers")


def test_a_missing_package_of_an_extra_comes_with_its_command():
    code = CodePermission({}, {"av": "18"}.get, advice={"av": "get av", "pillow": "get pillow", "tool": ""}.get)
    assert code.fault_of(bundle("av", "tool", "pillow>=11")).endswith("tool, pillow>=11; get pillow")
    assert code.fault_of(bundle("av")) == ""


def test_the_site_needs_the_code_and_its_packages():
    code = CodePermission({CODE: 1.0}, {"numpy": "1.26"}.get)
    assert code.refusal(JOB, "approved") == "the job's code has not arrived here yet"
    code.read(CODE, bundle("numpy>=2"))
    assert code.refusal(JOB, "approved") == "this site lacks the package numpy>=2 (it has 1.26)"
    code.read(CODE, b"parameters")
    assert "cannot be read" in code.refusal(JOB, "approved")


def test_a_site_knows_whether_it_needs_the_wheels_that_the_code_brings():
    source = (SourceFile("a.py", b""),)
    wheels = (Wheel("tool-1.0-py3-none-any.whl", 1, bytes(32)),)
    content = CodeBundle("a.py", source, ("tool==1.0",), wheels=wheels).packed()
    for version, needs_wheels in (("1.0", False), ("0.9", True)):
        code = CodePermission({CODE: 1.0}, {"tool": version}.get, tags=[Tag("py3", "none", "any")])
        code.read(CODE, content)
        assert code.refusal(JOB, "approved") == ""
        assert code.needs_wheels(CODE) is needs_wheels


def test_work_that_may_not_be_done_fails():
    digest = Digest(bytes(32))
    assert not_run(events.Train(JOB, 3, digest)).round == 3
    assert not_run(events.Evaluate(JOB, digest)) == events.Evaluated(digest, ())
    assert not_run(events.Initialise(7, JOB)).token == 7
    assert not_run(events.Export(8, JOB, digest)).token == 8


def test_no_code_runs_where_it_cannot_be_confined():
    code = CodePermission({CODE: 1.0}, {}.get, "the kernel cannot confine it")
    job = replace(JOB, code=CODE)
    assert code.refusal(job, "signers") == "the kernel cannot confine it"
    assert code.refusal(replace(JOB, code=b""), "signers") == ""


def test_trust_in_the_signers_of_models_does_not_cover_the_code_of_a_job():
    load = ModelVersion("risk", "1-load", CODE, 9, "onnx", ()).as_kind(LOAD)
    code = CodePermission({}, {"torch": "2"}.get, of_models="signers")
    assert f"atoll code approve {SHORT}" in code.refusal_of_model(load)
    code.decide(CODE, 7.0, is_approved=True)
    assert code.refusal_of_model(load) == ""


def test_the_operator_decides_which_models_may_be_code():
    reader = ModelVersion("reader", "1", CODE, 9, "onnx", (), is_code=True)
    code = CodePermission({}, {}.get)
    assert f"atoll code approve {SHORT}" in code.refusal_of_model(reader)
    assert code.refusal_of_model(replace(reader, is_code=False)) == ""
    code.decide(CODE, 7.0, is_approved=True)
    assert code.refusal_of_model(reader) == ""
    assert CodePermission({}, {}.get, of_models="signers").refusal_of_model(reader) == ""
    assert "[serving.code]" in CodePermission({CODE: 1.0}, {}.get, "", "none").refusal_of_model(reader)
    assert CodePermission({CODE: 1.0}, {}.get, "no Landlock").refusal_of_model(reader) == ("no Landlock")


def test_a_site_without_code_says_why_that_rules_out_a_library():
    model = ModelVersion("risk", "1", CODE, 1, "onnx", ()).as_kind(LIBRARY)
    reason = CodePermission({}, {}.get, of_models="none").refusal_of_model(model)
    assert "library, which counts as code" in reason
    assert '[serving.code] allowed = "none"' in reason
