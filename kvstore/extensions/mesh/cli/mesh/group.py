"""The `mesh` command group."""

from __future__ import annotations

import click

from kvstore.cli.options import ClientGroup


@click.group(
    cls=ClientGroup,
    examples=(
        "kvstore mesh apply -f canary.yaml",
        "kvstore mesh explain payment --caller order",
        "kvstore mesh ca show",
    ),
)
def mesh() -> None:
    """Manage the service mesh: routing, retries, mutual TLS and authorization.

    Policies are Istio resources and do not require Kubernetes. They apply to Envoy sidecars and
    proxyless gRPC clients.
    """
