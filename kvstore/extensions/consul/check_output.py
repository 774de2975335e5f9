"""Formats stored check output as Consul does. Performs no I/O.

Members store a summary line, followed by any details such as the response body.
"""

from __future__ import annotations

from kvstore.extensions.consul.check_definitions import CheckDefinition
from kvstore.model.checks.spec import Check, GrpcProbe, HttpProbe, TcpProbe

__all__ = ("consul_output",)


def consul_output(definition: CheckDefinition, check: Check | None, stored: str) -> str:
    """Returns the output that Consul clients see. `check` is set if the cluster runs the check."""
    summary, _, details = stored.partition("\n")
    if check is None:
        if definition.kind == "http" and summary.startswith("HTTP "):
            return f"{summary} Output: {_truncate(details, definition.output_max)}"
        if definition.kind == "script" and summary.startswith("exit code "):
            stored = details
        captured = _truncate(stored, definition.output_max)
        if captured == stored:
            return stored
        return f"{captured} ... (captured {definition.output_max} of {len(stored.encode())} bytes)"
    match check.probe:
        case HttpProbe(url, method) if summary.startswith("HTTP "):
            body = _truncate(details, definition.output_max)
            return f"HTTP {method} {url}: {summary.removeprefix('HTTP ')} Output: {body}"
        case TcpProbe(target, use_tls) if summary.endswith(" connections"):
            return f"{'TCP+TLS' if use_tls else 'TCP'} connect {target}: Success"
        case GrpcProbe(target, service) if summary == "gRPC health: SERVING":
            return f"gRPC check {target}{'/' if service else ''}{service}: success"
    return stored


def _truncate(text: str, max_bytes: int) -> str:
    if max_bytes <= 0:
        return text
    return text.encode(errors="replace")[:max_bytes].decode(errors="ignore")
