"""Human-readable explanations of TLS handshake failures."""

from __future__ import annotations

import ssl

NO_TLS = "remote side is not using TLS (an http:// URL where https:// is needed?)"
_ALERTS = {
    "UNKNOWN_CA": "remote side does not trust the CA that signed our certificate",
    "BAD_CERTIFICATE": "remote side rejected our certificate",
    "CERTIFICATE_EXPIRED": "remote side reports that our certificate has expired",
    "CERTIFICATE_REVOKED": "remote side reports that our certificate was revoked",
    "CERTIFICATE_REQUIRED": "remote side requires a certificate, but none was sent",
    "CERTIFICATE_UNKNOWN": "remote side rejected our certificate",
    "UNSUPPORTED_CERTIFICATE": "our certificate has the wrong key usage (server only?)",
    "PROTOCOL_VERSION": "remote side does not support our TLS versions",
    "HANDSHAKE_FAILURE": "remote side shares no cipher suite with us or requires a certificate",
}
_REASONS = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "remote side sent no certificate, but one is required",
    "HTTP_REQUEST": NO_TLS,
    "WRONG_VERSION_NUMBER": NO_TLS,
    "UNSUPPORTED_PROTOCOL": "remote side offers only unsupported TLS versions",
    "NO_SHARED_CIPHER": "remote side has no cipher suite in common with us",
    "DECRYPTION_FAILED_OR_BAD_RECORD_MAC": (
        "cannot decrypt data from the remote side; it probably does not trust our certificate"
    ),
}
_NO_ISSUER = (18, 19, 20, 21)
"""OpenSSL verification codes for a chain that does not lead to a trusted CA."""


def describe_error(error: BaseException) -> str:
    """Returns a human-readable explanation of a handshake error."""
    if isinstance(error, ssl.SSLCertVerificationError):
        hint = ""
        if error.verify_code in _NO_ISSUER:
            hint = "; it is not signed by a trusted CA"
        return f"cannot verify the remote certificate: {error.verify_message}{hint}"
    if isinstance(error, ssl.SSLError) and error.reason:
        alert = error.reason.partition("ALERT_")[2]
        message = _ALERTS.get(alert) or _REASONS.get(error.reason)
        return message or f"TLS handshake failed: {error.reason.replace('_', ' ').lower()}"
    return str(error) or type(error).__name__
