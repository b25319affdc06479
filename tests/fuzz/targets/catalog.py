"""Files for ``atoll apply``. Whatever they yield must survive the way to another site."""

from agent.config.layers import problems_of_document
from agent.foundation.errors import ConfigError
from agent.foundation.text_file_encoding import decode_text
from agent.logic.catalog import toml_format
from agent.wire.documents.kinds import BODIES
from tests.fuzz.mutations import mutate_text
from tests.fuzz.samples import accepted, manual_toml, recorded_documents

REFUSALS = (ConfigError,)
mutate = mutate_text


def seeds():
    written = (toml_format.write(BODIES.unpack(document)).encode() for document in recorded_documents())
    return accepted(run, [*written, *manual_toml()])


def run(data, _folder):
    text = decode_text(data, "catalog.toml", ConfigError)
    for body in toml_format.read(text, "catalog.toml", problems_of_document).values():
        toml_format.write(BODIES.unpack(BODIES.pack(body)))
