"""Encrypts the secrets of health checks: an HTTP probe's headers, query and body. Performs no I/O.

A check is part of its instance's value, which every API shows to the service's readers. Once the
cluster has users, the secrets are therefore replaced by one encrypted header. The key is part of
the auth state, which only a backup reveals. Users that can write an instance may have it decrypted.

AES-SIV is deterministic, so registering the same check again changes nothing. The instance's key is
authenticated too, so a reader cannot copy the header to its own instance and receive the secrets.
"""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from dataclasses import replace
from typing import Final

from kvstore.model.checks.spec import SECRETS_HEADER, Check, HttpProbe, validate
from kvstore.model.instances import Instance
from kvstore.model.names import InstanceName, ValidationError, instance_key

_PUBLIC_HEADERS: Final = frozenset(
    ("accept", "content-type", "host", "user-agent", SECRETS_HEADER.lower())
)


def has_secrets(check: Check) -> bool:
    """Returns whether a check has secrets that are not encrypted."""
    probe = check.probe
    return isinstance(probe, HttpProbe) and bool(
        probe.body or "?" in probe.url or _secret_headers(probe)
    )


def is_encrypted(check: Check) -> bool:
    """Returns whether a check has encrypted secrets."""
    return isinstance(check.probe, HttpProbe) and SECRETS_HEADER in check.probe.headers


def encrypt_checks(instance: Instance, key: bytes) -> Instance:
    """Returns the instance as it may be stored, which is the same object if it has no secrets or
    there is no key. Raises `ValidationError`."""
    if not (key and instance.checks and any(map(has_secrets, instance.checks))):
        return instance
    checks = (
        _encrypt_check(each, instance.name, key) if has_secrets(each) else each
        for each in instance.checks
    )
    return instance._replace(checks=tuple(checks))


def decrypt_checks(instance: Instance, key: bytes) -> Instance:
    """Undoes `encrypt_checks`. Raises `ValidationError`."""
    checks = tuple(decrypt_check(each, instance.name, key) for each in instance.checks)
    return instance if checks == instance.checks else instance._replace(checks=checks)


def _secret_headers(probe: HttpProbe) -> dict[str, str]:
    return {
        name: value for name, value in probe.headers.items() if name.lower() not in _PUBLIC_HEADERS
    }


def _encrypt_check(check: Check, name: InstanceName, key: bytes) -> Check:
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV

    probe = decrypt_check(check, name, key).probe
    assert isinstance(probe, HttpProbe)
    url, separator, query = probe.url.partition("?")
    secret = _secret_headers(probe)
    text = json.dumps([secret, separator + query, probe.body], ensure_ascii=False, sort_keys=True)
    encrypted = AESSIV(key).encrypt(text.encode(), [instance_key(name)])
    headers = {header: value for header, value in probe.headers.items() if header not in secret}
    headers[SECRETS_HEADER] = b64encode(encrypted).decode()
    return replace(check, probe=replace(probe, url=url, headers=headers, body=""))


def decrypt_check(check: Check, name: InstanceName, key: bytes) -> Check:
    """Returns the check to run. What a client has added to an encrypted check takes precedence.
    Raises `ValidationError`."""
    probe = check.probe
    if not isinstance(probe, HttpProbe) or SECRETS_HEADER not in probe.headers:
        return check
    from cryptography.exceptions import InvalidTag
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV

    headers = dict(probe.headers)
    try:
        encrypted = b64decode(headers.pop(SECRETS_HEADER), validate=True)
        secret, query, body = json.loads(AESSIV(key).decrypt(encrypted, [instance_key(name)]))
    except InvalidTag, ValueError:
        raise ValidationError(
            f"check {check.title!r:.80}: {SECRETS_HEADER} belongs to another instance or cluster; "
            "replace it with the check's headers, query and body"
        ) from None
    url = probe.url if "?" in probe.url else probe.url + query
    probe = replace(probe, url=url, headers=secret | headers, body=probe.body or body)
    try:
        return validate(replace(check, probe=probe))
    except ValueError:  # its message could quote a secret
        raise ValidationError(
            f"check {check.title!r:.80} is invalid together with {SECRETS_HEADER}; replace that "
            "header with the check's headers, query and body"
        ) from None
