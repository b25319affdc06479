"""Join tokens, enrolment keys and applications' tokens: as text, or as content that gets its checksum here."""

from base64 import urlsafe_b64encode

from agent.foundation.errors import UsageError
from agent.logic.identity import join_tokens
from agent.logic.identity.enrolment import requests
from agent.logic.serving.token_authentication import SECRET_BYTES, ApplicationToken, TokenAuthenticator, mint
from agent.wire.messagepack_codec import pack
from tests.fuzz.mutations import mutate_after_first_byte
from tests.fuzz.samples import sample

REFUSALS = (UsageError,)
PREFIXES = {b"\0": join_tokens._PREFIX, b"\1": requests.PREFIX}
BEARER, HASH = mint(bytes(SECRET_BYTES))
AUTHENTICATOR = TokenAuthenticator(is_required=True, tokens=[ApplicationToken("app", HASH, ("infer:*",), 0)])
mutate = mutate_after_first_byte


def seeds():
    token, key = sample(join_tokens.Token), sample(requests.PrivateEnrolmentKey)
    texts = (join_tokens.encode_token(token), requests.encode_key(key), f"\2Bearer {BEARER}")
    return [b"\0" + pack(token), b"\1" + pack(key), *map(str.encode, texts)]


def run(data, _folder):
    text = data.decode(errors="surrogateescape")  # as arguments and headers are decoded
    if prefix := PREFIXES.get(data[:1]):
        text = prefix + urlsafe_b64encode(join_tokens._checksum(prefix, data[1:]) + data[1:]).decode().rstrip("=")
    if text.startswith("\2"):
        AUTHENTICATOR.authenticate(text[1:].split("\n"), 1.0)
    elif requests.is_enrolment_key(text):
        requests.decode_key(text)
    else:
        join_tokens.decode_token(text)
