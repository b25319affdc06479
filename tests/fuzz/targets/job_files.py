"""Files for ``atoll job submit``."""

from agent.drivers.training.job_files import parse_job_file
from agent.foundation.errors import ConfigError, UsageError
from agent.foundation.text_file_encoding import decode_text
from agent.foundation.toml_reading import parse_toml
from tests.fuzz.harness import ROOT
from tests.fuzz.mutations import mutate_text
from tests.fuzz.samples import accepted, manual_toml

REFUSALS = (ConfigError, UsageError)
mutate = mutate_text


def seeds():
    heads = (b"", b'name = "a"\ndataset = "b"\ncode = "c.py"\n', b'name = "a"\ndataset = "b"\nrecipe = "trees"\n')
    examples = (path.read_bytes() for path in sorted((ROOT / "examples").rglob("*.toml")))
    return accepted(run, [*examples, *(head + text for text in manual_toml() for head in heads)])


def run(data, _folder):
    text = decode_text(data, "job.toml")
    parse_job_file(parse_toml(text, "job.toml"), text)
