"""Creates all TLS contexts, so that they verify certificates by the same rules.

Since Python 3.13, `ssl.create_default_context` sets a flag that rejects CA certificates whose basic
constraints are not marked critical. Such CAs are common in companies, and etcd, gRPC and earlier
Python versions accept them, so the flag is cleared. Signatures, validity periods, names, key usage
and the chain are still verified.
"""

from __future__ import annotations

import os
import ssl
from collections.abc import Iterator
from contextlib import contextmanager


def new_context(protocol: int) -> ssl.SSLContext:
    """Returns an empty context for `ssl.PROTOCOL_TLS_SERVER` or `ssl.PROTOCOL_TLS_CLIENT`."""
    return _without_strictness(ssl.SSLContext(protocol))


def web_context(ca_file: str | None = None) -> ssl.SSLContext:
    """Returns a client context for third-party HTTPS servers.

    It trusts the given CA bundle, or the system's CAs by default. Raises OSError if the bundle
    cannot be loaded.
    """
    return _without_strictness(ssl.create_default_context(cafile=ca_file))


def member_context(
    ca: str | None, cert: str | None, key: str | None, *, verify: bool
) -> ssl.SSLContext:
    """Returns a client context for a member's HTTPS port, from the CLI's TLS options."""
    context = web_context(ca)
    if not verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    if cert:
        context.load_cert_chain(cert, key)
    return context


@contextmanager
def key_file(pair: bytes) -> Iterator[str]:
    """Yields the path of a temporary file with `pair`, because `ssl` loads keys only from files.

    The file exists only in memory, if the system allows it.
    """
    if hasattr(os, "memfd_create"):  # conda's Python lacks it even on Linux
        with open(os.memfd_create("certificate"), "wb") as file:
            file.write(pair)
            file.flush()
            yield f"/proc/self/fd/{file.fileno()}"
        return
    import tempfile

    # Only the owner can read the directory. Windows could not reopen a NamedTemporaryFile.
    in_memory = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
    with tempfile.TemporaryDirectory(dir=in_memory) as directory:
        with open(os.path.join(directory, "certificate"), "wb") as file:
            file.write(pair)
        yield file.name


def _without_strictness(context: ssl.SSLContext) -> ssl.SSLContext:
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
