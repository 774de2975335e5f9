"""Loads the API server's address and credentials from kubeconfig files or the pod's service
account."""

from __future__ import annotations

import os
import ssl
from base64 import b64encode
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import quote

from kvstore.agent.kubernetes.exec_plugin import ExecPlugin
from kvstore.agent.kubernetes.kubeconfig import Kubeconfig, Section
from kvstore.base.parsing.text_files import read_token
from kvstore.base.paths import exists
from kvstore.client.transport.tls import Tls
from kvstore.client.transport.tls_diagnostics import context_of

_POD_FILES: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")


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
    plugin: ExecPlugin | None = None
    """If set, provides the credentials instead of `context` and `credentials`."""
    proxy: str = ""
    """URL of an HTTP proxy."""
    headers: tuple[tuple[str, str], ...] = ()
    """Impersonation headers."""


def load_access(file: str, context: str, variables: Mapping[str, str] = os.environ) -> ApiAccess:
    """Uses the first available of `file`, KUBECONFIG, the pod's service account and ~/.kube/config.
    Raises ValueError or OSError."""
    if file:
        return from_file(Path(file), context)
    in_pod = bool(variables.get("KUBERNETES_SERVICE_HOST")) and not context
    if listed := variables.get("KUBECONFIG", ""):
        paths = [Path(each) for each in listed.split(os.pathsep) if each]
        source = f"KUBECONFIG ({listed}) names no file with a configuration"
    else:
        home = Path(variables.get("HOME") or Path.home())
        paths = [] if in_pod else [home / ".kube" / "config"]
        source = "not running in a pod, and ~/.kube/config is missing or empty"
    config = Kubeconfig(each for each in paths if exists(each))
    if not config.is_empty:
        return _from_config(config, context)
    if in_pod:
        return from_pod(variables)
    raise ValueError(f"cannot find a Kubernetes cluster: {source}; set --kubeconfig")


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
    return _from_config(Kubeconfig([path]), context_name)


def _from_config(config: Kubeconfig, context_name: str) -> ApiAccess:
    current = context_name or config.current_context
    if not current:
        raise config.error("current-context is not set; select one with --context")
    context = config.entry("context", current)
    cluster = config.entry("cluster", context.text("cluster"))
    user_name = context.text("user")
    user = config.entry("user", user_name) if user_name else Section({}, context.directory)
    server = cluster.text("server").rstrip("/")
    if not server.startswith(("https://", "http://")):
        raise config.error(
            f"the cluster of context {current} has no server URL such as https://HOST"
        )
    if "@" in server:
        raise cluster.fields["server"].error(
            "the URL must not contain credentials; set them in the user's entry"
        )
    proxy = cluster.text("proxy-url")
    if proxy and not proxy.startswith(("https://", "http://")):
        raise cluster.fields["proxy-url"].error("only http:// and https:// proxies are supported")
    if "auth-provider" in user.fields:
        raise user.fields["auth-provider"].error(
            "auth-provider is not supported; use the provider's exec plugin, such as kubelogin or "
            "gke-gcloud-auth-plugin"
        )

    def new_context(cert: bytes | Path | None, key: bytes | Path | None) -> ssl.SSLContext:
        verify = not cluster.flag("insecure-skip-tls-verify")
        return _context(Tls(cluster.content("certificate-authority"), cert, key, verify=verify))

    certificate, login = user.content("client-certificate"), _login(user)
    # As in kubectl, static credentials take precedence over a plugin.
    uses_plugin = "exec" in user.fields and not (certificate or login)
    return ApiAccess(
        server,
        new_context(certificate, user.content("client-key")),
        login or (lambda: ""),
        cluster.text("tls-server-name"),
        ExecPlugin(user, cluster, new_context) if uses_plugin else None,
        proxy,
        _impersonation(user),
    )


def _login(user: Section) -> Callable[[], str] | None:
    if token_file := user.text("tokenFile"):
        return lambda: _bearer(user.directory / token_file)
    if token := user.text("token").strip():
        return lambda: f"Bearer {token}"
    if name := user.text("username"):
        pair = f"{name}:{user.text('password')}".encode()
        return lambda: f"Basic {b64encode(pair).decode()}"
    return None


def _impersonation(user: Section) -> tuple[tuple[str, str], ...]:
    headers = [("Impersonate-User", user.text("as")), ("Impersonate-Uid", user.text("as-uid"))]
    headers += [("Impersonate-Group", each) for each in user.strings("as-groups")]
    extra = user.section("as-user-extra")
    for key in extra.fields:
        headers += [(f"Impersonate-Extra-{quote(key, '')}", each) for each in extra.strings(key)]
    return tuple(each for each in headers if each[1])


def _bearer(path: Path) -> str:
    return f"Bearer {read_token(path)}"


def _context(tls: Tls) -> ssl.SSLContext:
    context = context_of(tls)
    context.set_alpn_protocols(["http/1.1"])
    return context
