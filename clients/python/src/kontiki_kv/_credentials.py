"""Turns certificate files and access tokens into gRPC's credentials."""

from dataclasses import dataclass
from os import PathLike
from pathlib import Path

import grpc

from ._errors import NODE_HOST, InvalidError
from ._values import Tls


@dataclass(frozen=True)
class Credentials:
    for_grpc: grpc.ChannelCredentials
    node_name: str | None


def _read(path: str | PathLike[str] | None, label: str) -> bytes | None:
    pem = None if path is None else Path(path).read_bytes()
    if pem is not None and f"{label}-----".encode() not in pem:
        raise InvalidError(f"{path} contains no {label.lower()}; give a PEM file that has one")
    return pem


def read_credentials(tls: Tls | None, token: str | None) -> Credentials | None:
    if tls is None and token is None:
        return None
    ca = key = cert = node_name = None
    if tls is not None:
        if not isinstance(tls, Tls):
            raise TypeError(f"tls is {tls!r}; give Tls(ca, cert, key) with the paths of PEM files")
        if (tls.cert is None) != (tls.key is None):
            raise InvalidError("only one of cert and key is given; give both or neither")
        ca, key, cert = _read(tls.ca, "CERTIFICATE"), _read(tls.key, "PRIVATE KEY"), _read(tls.cert, "CERTIFICATE")
        if any(b"BEGIN X509 CRL" in pem for pem in (ca, cert) if pem):
            raise InvalidError("a revocation list would be ignored; take the block X509 CRL out of the file")
        node_name = tls.node_name
    if token is not None:
        if cert:
            raise InvalidError("both a token and a certificate are given; give only one")
        try:
            from ._token import to_pem
        except ImportError as error:
            raise ImportError("a token needs the package `cryptography`; install it, or the extra kontiki-kv[token]") from error
        authority, key, cert = to_pem(token)
        if not ca:
            if not authority:
                raise InvalidError("the token names no certificate authority; also pass tls=Tls(ca)")
            ca, node_name = authority, NODE_HOST
    return Credentials(grpc.ssl_channel_credentials(ca, key, cert), node_name)
