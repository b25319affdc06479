"""UDP packets. The first byte chooses: a member's gossip, which is encrypted here; a stranger's; a TXT record."""

from dataclasses import replace

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from agent.foundation.errors import Malformed
from agent.logic.identity.gossip_encryption import BODY_BYTES_MAX, Sealer
from agent.wire.gossip import GOSSIP
from agent.wire.limits import PACKET_BYTES_MAX, RUMOR_BYTES_MAX
from agent.wire.mdns_advert import Advert, read_advert
from agent.wire.membership_records import STATEMENTS, Signed
from tests.fuzz.mutations import mutate_after_first_byte
from tests.fuzz.samples import sample, transcript

REFUSALS = (Malformed,)
SENDER, RECEIVER = b"s" * 32, b"r" * 32
KEYS = {site: X25519PrivateKey.from_private_bytes(site) for site in (SENDER, RECEIVER)}
PUBLIC = {site: key.public_key().public_bytes_raw() for site, key in KEYS.items()}
ADVERT = Advert("0123456789abcdef", SENDER, 1, 7412)
mutate = mutate_after_first_byte


def sealer(site):
    return Sealer(site, KEYS[site], 1, PUBLIC.get, lambda _: 1, {key[:8]: key for key in KEYS}.get)


SENDING = sealer(SENDER)


def seeds():
    rumors = [Signed(*map(bytes.fromhex, statement)) for statement in transcript()["statements"]]
    bodies = [
        GOSSIP.pack(replace(sample(kind), rumors=(rumor,))) for kind in GOSSIP._types.values() for rumor in rumors
    ]
    yield from (b"\0" + body for body in bodies)
    packet = SENDING.seal(RECEIVER, bodies[0])
    yield from (b"\1" + packet, b"\2" + SENDING.wrap(RECEIVER, RECEIVER, 1, packet), b"\3" + ADVERT.pack())


def run(data, _folder):
    receiver, packet = sealer(RECEIVER), data[1:]
    match sum(data[:1]) % 4:
        case 0:
            packet = SENDING.seal(RECEIVER, packet[:BODY_BYTES_MAX])
        case 2:
            packet = receiver.unwrap(packet).packet
        case 3:
            read_advert(packet, ADVERT.instance)
            return
    for rumor in GOSSIP.unpack(receiver.open(packet)[1], PACKET_BYTES_MAX).rumors:
        STATEMENTS.unpack(rumor.body, RUMOR_BYTES_MAX)
