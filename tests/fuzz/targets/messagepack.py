"""Messages of other sites and of sandboxed workers. The first byte chooses the union of messages."""

from contextlib import suppress

from agent.foundation.errors import Malformed
from agent.logic.identity.trust_log_entries import ACTIONS
from agent.logic.training.trainer_messages import FROM_TRAINER
from agent.wire.documents.kinds import BODIES
from agent.wire.membership_records import STATEMENTS
from agent.wire.mesh_calls import CALLS, REPLIES
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.worker_messages import FROM_WORKER
from tests.fuzz.mutations import mutate_after_first_byte
from tests.fuzz.samples import accepted, recorded_documents, sample

REFUSALS = (Malformed,)
UNIONS = (BODIES, CALLS, REPLIES, STATEMENTS, ACTIONS, FROM_WORKER, FROM_TRAINER)
mutate = mutate_after_first_byte


def seeds():
    found = [b"\0" + document for document in recorded_documents()]
    for number, union in enumerate(UNIONS):
        for kind in union._types.values():
            with suppress(ValueError):  # its fields depend on each other
                found.append(bytes([number]) + union.pack(sample(kind)))
    return accepted(run, found)


def run(data, _folder):
    message = UNIONS[sum(data[:1]) % len(UNIONS)].unpack(data[1:])
    assert unpack(type(message), pack(message)) == message
