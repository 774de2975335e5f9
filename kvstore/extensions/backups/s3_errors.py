"""Converts botocore's errors, and decides whether one concerns an object or the whole bucket."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from botocore.exceptions import BotoCoreError, ClientError, NoCredentialsError, SSLError
from botocore.parsers import ResponseParserError
from urllib3.exceptions import HTTPError

from kvstore.extensions.backups.objects import (
    BackupError,
    MissingObjectError,
    UnavailableObjectError,
    UnreadableObjectError,
)

TRANSFER_ERRORS: Final = (BotoCoreError, HTTPError, OSError)
_OUTAGES: Final = (429, 502, 503, 504)
_KEY_ERRORS: Final = (
    "KMS.AccessDeniedException",
    "KMS.DisabledException",
    "KMS.InvalidKeyUsageException",
    "KMS.KMSInvalidStateException",
    "KMS.NotFoundException",
)
_OBJECT_REMEDIES: Final = {
    "AccessDenied": "check the credentials and the bucket's policy",
    "InvalidObjectState": "restore the object from its archive storage class",
    **dict.fromkeys(_KEY_ERRORS, "check the state and the policy of the KMS key"),
}
"""The permanent errors that can concern only one object. An unknown error may be an outage."""
_CHECK_CREDENTIALS: Final = "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE"
_RENEW_CREDENTIALS: Final = (
    "renew the temporary credentials, such as AWS_SESSION_TOKEN, or use a role, whose credentials "
    "are renewed automatically"
)
_BUCKET_REMEDIES: Final = {
    "NoSuchBucket": "create the bucket or correct its name",
    "RequestTimeTooSkewed": "correct this host's clock",
    **dict.fromkeys(("InvalidAccessKeyId", "SignatureDoesNotMatch"), _CHECK_CREDENTIALS),
    **dict.fromkeys(("ExpiredToken", "InvalidToken", "TokenRefreshRequired"), _RENEW_CREDENTIALS),
}
"""The errors that concern every object."""


@contextmanager
def converted_errors(action: str, url: str) -> Iterator[None]:
    """Raises a BackupError that starts with "cannot ACTION URL" if a request fails."""
    failed = f"cannot {action} {url}"
    try:
        yield
    except ClientError as error:
        raise _rejection(error, failed) from None
    except NoCredentialsError:
        raise BackupError(f"{failed}: no credentials found; {_CHECK_CREDENTIALS}") from None
    except RuntimeError as error:  # botocore has no class for a source of expired credentials
        if "expired" not in str(error):
            raise
        raise BackupError(f"{failed}: the credentials have expired; {_RENEW_CREDENTIALS}") from None
    except SSLError as error:
        raise BackupError(
            f"{failed}: {error}; check the S3 endpoint, or set AWS_CA_BUNDLE for a private CA"
        ) from None
    except (*TRANSFER_ERRORS, ResponseParserError, ValueError) as error:
        raise BackupError(
            f"{failed}: {error}; check the S3 endpoint and the AWS settings"
        ) from None


def _rejection(error: ClientError, failed: str) -> BackupError:
    details = error.response.get("Error", {})
    code = details.get("Code", "")
    reason = f"{failed}: {details.get('Message') or 'request failed'} ({code})"
    if code in ("NoSuchKey", "NoSuchUpload", "NoSuchVersion"):
        return MissingObjectError(reason)
    if code in _BUCKET_REMEDIES:
        return BackupError(f"{reason}; {_BUCKET_REMEDIES[code]}")
    remedy = _OBJECT_REMEDIES.get(code, "check the S3 endpoint, the region and the server's log")
    if code == "AccessDenied" and error.operation_name in ("PutObject", "CreateMultipartUpload"):
        remedy += ", which may require --backup-s3-sse (--s3-sse for `snapshot save`)"
    status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode")
    # A read can also fail in the request that renews its credentials or its session.
    if status in _OUTAGES or error.operation_name != "GetObject":
        return BackupError(f"{reason}; {remedy}")
    kind = UnreadableObjectError if code in _OBJECT_REMEDIES else UnavailableObjectError
    return kind(f"{reason}; {remedy}")
