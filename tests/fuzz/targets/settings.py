"""A site's ``atoll.toml``."""

import re

from agent.config.layers import layered, parse_own
from agent.foundation.errors import ConfigError
from agent.foundation.text_file_encoding import decode_text
from tests.fuzz.harness import ROOT
from tests.fuzz.mutations import mutate_text
from tests.fuzz.samples import accepted, manual_toml

REFUSALS = (ConfigError,)
mutate = mutate_text


def seeds():
    keys = re.findall(rb"(?m)^#?(\[\S+\]\n|\w+ = .*\n)", (ROOT / "agent/config/example.toml").read_bytes())
    return accepted(run, [*re.split(rb"(?m)^(?=\[)", b"".join(keys)), *manual_toml(), "[fleet]".encode("utf-16")])


def run(data, _folder):
    layered(parse_own(decode_text(data, "atoll.toml", ConfigError)), ())
