"""Derives a key and certificates from an access token, as the crate `kontiki-tls` does. No error message contains the token.

After its prefix, a token is the base64url of: key seed (32), expiry (8), the authority's public key (65, or nothing), CRC-32 (4).
"""

import base64
import hashlib
import re
import zlib
from contextlib import suppress
from datetime import datetime

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from ._errors import InvalidError

_PREFIX = "kontiki_token_"
_P256_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551


def _decode(token: str) -> bytes:
    remedy = "give the whole line that `kontiki user add NAME` prints"
    if not isinstance(token, str):
        raise TypeError(f"token is a {type(token).__name__}; {remedy}, as a str")
    words = re.findall(r"""[^\s,"'\ufeff]+""", re.sub("#.*", "", token))
    if len(words) != 1 or not words[0].startswith(_PREFIX):
        raise InvalidError(f"the token is not one word that starts with {_PREFIX}; {remedy}")
    with suppress(ValueError):
        data = base64.urlsafe_b64decode(words[0].removeprefix(_PREFIX) + "==")
        if len(data) in (44, 109) and zlib.crc32(data[:-4]) == int.from_bytes(data[-4:], "little"):
            return data[:-4]
    raise InvalidError(f"the token is truncated or mistyped; {remedy}")


def _derive_key(seed: bytes) -> ec.EllipticCurvePrivateKey:
    candidates = (HKDF(SHA256(), 32, b"kontiki", b"user" + bytes([counter])).derive(seed) for counter in range(8))
    scalars = (int.from_bytes(candidate, "big") for candidate in candidates)
    return ec.derive_private_key(next(scalar for scalar in scalars if 0 < scalar < _P256_ORDER), ec.SECP256R1())


def _certify(common_name: str, subject: ec.EllipticCurvePublicKey, signer: ec.EllipticCurvePrivateKey, *, is_ca: bool) -> bytes:
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, common_name)])
    builder = x509.CertificateBuilder().subject_name(name).issuer_name(name).public_key(subject).serial_number(1)
    builder = builder.not_valid_before(datetime(1970, 1, 1)).not_valid_after(datetime(4096, 1, 1))
    builder = builder.add_extension(x509.BasicConstraints(is_ca, None), critical=True)
    return builder.sign(signer, SHA256()).public_bytes(Encoding.PEM)


def to_pem(token: str) -> tuple[bytes | None, bytes, bytes]:
    """Returns the authority's certificate if the token names one, the user's key, and the user's certificate."""
    data, anchor = _decode(token), None
    key = _derive_key(data[:32])
    if point := data[40:]:
        # Only a trust anchor's name and key matter, so the user's key can sign it.
        name = f"Kontiki authority {hashlib.sha256(point).hexdigest()[:16]}"
        anchor = _certify(name, ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), point), key, is_ca=True)
    certificate = _certify("Kontiki token", key.public_key(), key, is_ca=False)
    return anchor, key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()), certificate
