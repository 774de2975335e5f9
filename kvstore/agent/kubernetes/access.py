"""Loads the API server's address and credentials from a kubeconfig file or the pod's service
account."""

from __future__ import annotations

import os
import ssl
from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.base.strict_yaml import DocumentError, SourceNode, read_yaml
from kvstore.client.tls import Tls
from kvstore.client.tls_diagnostics import context_of

__all__ = ("ApiAccess", "from_file", "from_pod", "load_access")

_POD_FILES: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_FILE_BYTES_MAX: Final = 4 * 1024**2
_UNVERIFIED: Final = "insecure-skip-tls-verify"
_PLUGINS: Final = ("exec", "auth-provider")
"""Kubeconfig fields for credential plugins, which are not supported."""


class ApiAccess(NamedTuple):
    """Connection settings for one API server."""

    server: str
    """Base URL without a trailing slash, such as https://10.0.0.1:443."""
    context: ssl.SSLContext
    credentials: Callable[[], str]
    """Returns the `Authorization` header, or an empty string. Called for each request because token
    files are rotated. Raises OSError."""
    server_name: str = ""
    """Name to verify in the server's certificate, if it differs from the URL's host."""


def load_access(file: str, context: str, variables: Mapping[str, str] = os.environ) -> ApiAccess:
    """Uses the first available of `file`, KUBECONFIG, the pod's service account and ~/.kube/config.
    Raises ValueError or OSError."""
    configured = file or variables.get("KUBECONFIG", "").partition(os.pathsep)[0]
    if not configured and variables.get("KUBERNETES_SERVICE_HOST") and not context:
        return from_pod(variables)
    path = Path(configured) if configured else Path.home() / ".kube" / "config"
    if not configured and not path.exists():
        raise ValueError(
            "cannot find a Kubernetes cluster: not running in a pod, and ~/.kube/config does not "
            "exist; set --kubeconfig"
        )
    return from_file(path, context)


def from_pod(variables: Mapping[str, str], files: Path = _POD_FILES) -> ApiAccess:
    """Uses the pod's service account. Raises ValueError or OSError."""
    host = variables["KUBERNETES_SERVICE_HOST"]
    port = variables.get("KUBERNETES_SERVICE_PORT", "443")
    authority = f"[{host}]" if ":" in host else host
    context = _context(Tls(ca=files / "ca.crt"))
    return ApiAccess(f"https://{authority}:{port}", context, lambda: _bearer(files / "token"))


def from_file(path: Path, context_name: str = "") -> ApiAccess:
    """Uses the kubeconfig context `context_name`, or the current one. Raises ValueError or
    OSError."""
    root = read_yaml(path, _FILE_BYTES_MAX)
    if root is None:
        raise DocumentError(f"{path} is empty")
    fields = root.pairs()
    current = context_name or _text(fields, "current-context")
    if not current:
        raise root.error("current-context is not set; select one with --context")
    context = _named(root, "contexts", current, "context")
    cluster = _named(root, "clusters", _text(context, "cluster"), "cluster")
    user = _named(root, "users", _text(context, "user"), "user")
    for name in _PLUGINS:
        if name in user:
            raise user[name].error(
                "credential plugins are not supported; create a token with `kubectl create token` "
                "and set it as `token` in the file"
            )
    tls = Tls(
        _content(cluster, "certificate-authority", path),
        _content(user, "client-certificate", path),
        _content(user, "client-key", path),
        verify=_UNVERIFIED not in cluster or not cluster[_UNVERIFIED].flag(),
    )
    server = _text(cluster, "server").rstrip("/")
    if not server.startswith(("https://", "http://")):
        raise root.error(f"the cluster of context {current} has no server URL such as https://HOST")
    return ApiAccess(server, _context(tls), _login(user, path), _text(cluster, "tls-server-name"))


def _named(root: SourceNode, kind: str, name: str, field: str) -> dict[str, SourceNode]:
    """Returns a named entry from the kubeconfig's contexts, clusters or users."""
    entries = root.pairs().get(kind)
    for each in entries.items() if entries and entries.is_list else ():
        entry = each.pairs()
        if _text(entry, "name") == name and field in entry:
            return {} if entry[field].is_empty else entry[field].pairs()
    raise root.error(f"{kind} has no entry {name!r}")


def _text(fields: Mapping[str, SourceNode], name: str) -> str:
    return fields[name].text() if name in fields and not fields[name].is_empty else ""


def _content(fields: Mapping[str, SourceNode], name: str, path: Path) -> bytes | Path | None:
    """Returns a field's inline content (`NAME-data`), or the path that it refers to."""
    if data := _text(fields, f"{name}-data"):
        try:
            return b64decode(data, validate=True)
        except ValueError:
            raise fields[f"{name}-data"].error("invalid base64") from None
    return path.parent / file if (file := _text(fields, name)) else None


def _login(user: Mapping[str, SourceNode], path: Path) -> Callable[[], str]:
    if token_file := _text(user, "tokenFile"):
        return lambda: _bearer(path.parent / token_file)
    if token := _text(user, "token"):
        return lambda: f"Bearer {token}"
    if name := _text(user, "username"):
        pair = f"{name}:{_text(user, 'password')}".encode()
        return lambda: f"Basic {b64encode(pair).decode()}"
    return lambda: ""


def _bearer(path: Path) -> str:
    return f"Bearer {path.read_text().strip()}"


def _context(tls: Tls) -> ssl.SSLContext:
    context = context_of(tls)
    context.set_alpn_protocols(["http/1.1"])
    return context
