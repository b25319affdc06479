"""The source that is published for a notebook's functions."""

import linecache
import runpy

import pytest

from agent.client.own_code import name_lambdas, write_own_code
from agent.foundation.errors import UsageError

CELL = """
import math as maths, re
import numpy as np
from numpy import log1p
patients = np.array(["Kowalczyk"])
WORD, LIMITS = re.compile("a+"), {"low": (1, np.float32(2), maths.inf)}

def count(text):
    return len(WORD.findall(text)) + LIMITS["low"][1]

class Base:
    def apply(self, patients):
        return log1p(count(patients))

class Step(Base):
    def apply(self, text):
        return maths.ceil(super().apply(text))

def scale(factor):
    return lambda number: number * factor

class Cap:
    top = 40
    def apply(self, number):
        return min(number, self.top)
Cap.top = 80

step = 1
def shift(number, by=step):
    return number + by
step = 2

def import_late():
    from my_steps import cap

def leak():
    return patients

parts = [Step(), lambda number: number + 1, lambda number: -number, scale(3)]
"""


@pytest.fixture
def notebook(monkeypatch):
    monkeypatch.setitem(linecache.cache, "cell-1", (len(CELL), None, CELL.splitlines(keepends=True), "cell-1"))
    names = {"__name__": "__main__"}
    exec(compile(CELL, "cell-1", "exec"), names)
    return names


def test_definitions_are_written_with_what_they_use_and_nothing_else(notebook, tmp_path):
    parts = notebook["parts"]
    with name_lambdas(parts):
        assert write_own_code(parts, tmp_path)
    written = runpy.run_path(str(tmp_path / "main.py"))
    assert written["Step"]().apply("banana") == parts[0].apply("banana")
    assert [written[f"lambda_{number}"](5) for number in range(3)] == [6, -5, 15]
    assert "patients" not in written
    assert parts[1].__name__ == "<lambda>"


def test_a_function_that_uses_the_notebooks_data_is_refused(notebook, tmp_path):
    with pytest.raises(UsageError, match="uses the variable patients"):
        write_own_code([notebook["leak"]], tmp_path)


def test_parts_of_installed_packages_need_no_code(tmp_path):
    assert not write_own_code([pytest.raises, {}, runpy.run_path], tmp_path)


def test_attributes_and_defaults_have_the_values_with_which_the_notebook_runs(notebook, tmp_path):
    write_own_code([notebook["Cap"], notebook["shift"]], tmp_path)
    published = runpy.run_path(str(tmp_path / "main.py"))
    assert published["Cap"]().apply(100) == 80
    assert published["shift"](10) == 11


def test_a_module_of_the_user_that_a_function_imports_is_refused(notebook, tmp_path, monkeypatch):
    (tmp_path / "my_steps.py").write_text("cap = 1")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(UsageError, match="imports your module my_steps"):
        write_own_code([notebook["import_late"]], tmp_path / "code")
