"""Wherever a job's code keeps something of a row, the next row does not find it."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.features.privacy.workers.training.saved_state import SavedState
from agent.logic.bundles.code_bundle import CodeBundle, SourceFile
from agent.workers.training.job_code import imported_anew

IMPORTS = "import collections, dataclasses, functools, itertools, numpy as np, random, torch\n"
PLACES = {
    "global": "S = 0\ndef add(x):\n global S; S += x; return S",
    "new global": "def add(x):\n return globals().setdefault('S', x)",
    "list": "S = [[]]\ndef add(x):\n S[0].append(x); return sum(S[0])",
    "set": "S = {0}\ndef add(x):\n S.add(x); return sum(S)",
    "keys": "S = {0: 1}\ndef add(x):\n S[S.popitem()[0] + x] = 1; return sum(S)",
    "counter": "S = collections.Counter(a=0)\ndef add(x):\n S['a'] += x; return S['a']",
    "deque": "S = collections.deque(maxlen=3)\ndef add(x):\n S.append(x); return sum(S)",
    "default": "def add(x, s=[]):\n s.append(x); return sum(s)",
    "of a function": "def add(x):\n add.s = getattr(add, 's', 0) + x; return add.s",
    "of a class": "class S: pass\ndef add(x):\n S.s = getattr(S, 's', 0) + x; return S.s",
    "closure": "def make():\n s = 0\n def add(x):\n  nonlocal s; s += x; return s\n return add\nadd = make()",
    "slots": "@dataclasses.dataclass(slots=True)\nclass C: s: int = 0\nS = C()\ndef add(x):\n S.s += x; return S.s",
    "partial": "add = functools.partial(lambda s, x: s.append(x) or sum(s), [])",
    "tensor": "S = torch.zeros(())\ndef add(x):\n S.data += x; return int(S)",
    "frozen": "S = torch.nn.Linear(1, 1).bias\ndef add(x):\n x *= S.requires_grad; S.requires_grad_(False); return x",
    "array": "S = (np.zeros(2),)\ndef add(x):\n S[0][1] += x; return S[0][1]",
    "cache": "S = functools.lru_cache(4)(lambda: [])\ndef add(x):\n S().append(x); return sum(S())",
    "filled cache": "S = functools.cache(lambda: [])\nS()\ndef add(x):\n S().append(x); return sum(S())",
    "other file": "import kept\ndef add(x):\n kept.S += x; return kept.S",
    "late import": "def add(x):\n import kept; kept.S += x; return kept.S",
    "scaler": (
        "from sklearn.preprocessing import MaxAbsScaler\nS = MaxAbsScaler()\ndef add(x):\n"
        " return S.partial_fit([[x]]).max_abs_[0]"
    ),
}


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator:
    def add(source: str):
        files = SourceFile("kept.py", b"S = 0"), SourceFile("main.py", (IMPORTS + source).encode())
        return imported_anew(CodeBundle("main.py", files), tmp_path).function("add")

    monkeypatch.syspath_prepend(tmp_path)
    yield add
    sys.modules.pop("kept", None)


@pytest.mark.parametrize("place", PLACES)
def test_a_call_is_undone(run, place: str) -> None:
    add, state = run(PLACES[place]), SavedState()
    for number in (7, 5, 3):
        assert add(number) == number
        state.restore()
    add(7)
    assert add(3) != 3, "without it, the code does remember"
    assert not state.has_iterator


def test_a_result_that_was_cached_before_is_not_computed_again(run) -> None:
    add = run("add = functools.cache(object)")
    first, state = add(), SavedState()
    state.restore()
    assert add() is first


@pytest.mark.parametrize("made", ["random.Random(0)", "np.random.default_rng(0)", "random.seed(0) or random"])
def test_no_known_seed_decides_a_rows_random_numbers(run, made: str) -> None:
    drawn = set()
    for _ in range(2):
        add, state = run(f"S = {made}\nadd = lambda: S.random()"), SavedState()
        drawn.add(add())
        state.restore()
        drawn.add(add())
    assert len(drawn) == 4


def test_an_iterator_is_noticed(run) -> None:
    run("S = collections.defaultdict(itertools.count().__next__)")
    assert SavedState().has_iterator
