"""TLS settings and tokens, for extensions. It does not import `cryptography`."""

from kvstore.base.network.peer_policy import PEER_REMEDY, PeerPolicy, is_local_url
from kvstore.security.handshake_errors import describe_error
from kvstore.security.settings import TlsSettings, certificate_user
from kvstore.security.tokens import digest_of, new_secret

__all__ = (
    "PEER_REMEDY",
    "PeerPolicy",
    "TlsSettings",
    "certificate_user",
    "describe_error",
    "digest_of",
    "is_local_url",
    "new_secret",
)
