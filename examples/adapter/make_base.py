"""Trains the transformer to predict masked words in the documentation of Python's standard library.

It writes base.safetensors into the folder given, a copy of this one.
"""

import importlib
import inspect
import sys
from pathlib import Path

try:
    import torch
    from safetensors.torch import save_file
except ModuleNotFoundError as error:
    sys.exit(f"{error}: run `make install EXTRAS=train`, and use .venv/bin/python")

folder = Path(sys.argv[1])
sys.path.insert(0, str(folder / "code"))
from main import Transformer, numbered  # noqa: E402

LEFT_OUT, STEPS, CHARS_MIN = 0.15, 150, 100
MODULES = (
    "argparse array ast asyncio collections concurrent.futures contextlib csv dataclasses datetime decimal difflib"
    " email.message enum fractions functools gzip http.client inspect io ipaddress itertools json logging math"
    " multiprocessing operator os pathlib pickle platform queue random re shutil socket sqlite3 statistics string"
    " struct subprocess sys tempfile textwrap threading time tokenize traceback types typing unittest urllib.parse"
    " uuid weakref xml.dom.minidom zipfile"
)

texts = set()
for module in map(importlib.import_module, MODULES.split()):
    for thing in vars(module).values():
        texts |= {inspect.getdoc(thing) or ""}
        if inspect.isclass(thing):
            texts |= {inspect.getdoc(member) or "" for member in vars(thing).values()}
torch.manual_seed(0)
numbers = torch.tensor([numbered(text) for text in sorted(texts) if len(text) > CHARS_MIN])
model = Transformer()
optimizer = torch.optim.Adam(model.parameters(), lr=0.002)
for _ in range(STEPS):
    batch = numbers[torch.randint(len(numbers), (32,))]
    is_left_out = (torch.rand(batch.shape) < LEFT_OUT) & (batch > 0)
    found = model(batch.masked_fill(is_left_out, 0))[is_left_out]
    loss = torch.nn.functional.cross_entropy(found @ model.words.weight.T, batch[is_left_out])
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
save_file(model.state_dict(), folder / "base.safetensors")
print(f"{len(numbers)} texts, loss {loss:.2f}")
