"""`mesh bootstrap`: generates the xDS bootstrap file for proxyless gRPC clients."""

from __future__ import annotations

import json
import socket
from pathlib import Path
from typing import Any

import click

from kvstore.cli.context import Session
from kvstore.cli.exits import CliError, bad_args
from kvstore.cli.printers import emit
from kvstore.cli.service_output.arguments import namespace_option
from kvstore.cli.service_output.parse import pairs
from kvstore.cli.service_output.present import print_notes
from kvstore.client.registry import DEFAULT_NAMESPACE
from kvstore.extensions.mesh.cli.mesh.group import mesh


@mesh.command(
    examples=(
        "kvstore mesh bootstrap > xds.json",
        "kvstore mesh bootstrap --service order --certificates /run/order/identity > xds.json",
        "GRPC_XDS_BOOTSTRAP=xds.json ./order",
    )
)
@click.option("--service", default="", help="Service that the application belongs to.")
@namespace_option()
@click.option("--id", "instance", default="", help="Instance ID.  [default: the host name]")
@click.option(
    "--certificates",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    help="Directory on the application's host where `kvstore mesh identity` writes its "
    "certificates.",
)
@click.option(
    "--server",
    default="",
    metavar="HOST:PORT",
    help="Single address for all members, such as a load balancer or DNS name.",
)
@click.option(
    "--language",
    type=click.Choice(("c++", "go", "java", "node", "php", "python", "ruby")),
    help="Language of the application. Adds an address list for failover, except for Go and Java.",
)
@click.option("--zone", default="", help="Availability zone of the application, such as eu-1a.")
@click.option("--region", default="", help="Region of the application, such as eu-1.")
@click.option(
    "--version", "of_version", default="", help="Application version, for matching policies."
)
@click.option(
    "--tag", "tags", multiple=True, help="Instance tag, for matching policies (repeatable)."
)
@click.option(
    "--meta",
    "metadata",
    multiple=True,
    metavar="KEY=VALUE",
    help="Instance metadata, for matching policies (repeatable).",
)
@click.pass_obj
def bootstrap(
    session: Session,
    /,
    service: str,
    namespace: str,
    instance: str,
    certificates: Path | None,
    server: str,
    language: str | None,
    zone: str,
    region: str,
    of_version: str,
    tags: tuple[str, ...],
    metadata: tuple[str, ...],
) -> None:
    """Print an xDS bootstrap file for proxyless gRPC applications.

    Point GRPC_XDS_BOOTSTRAP at the file, and the application can dial targets such as
    xds:///payment. With --language or --server, the application moves to another member if its
    own fails or loses its leader. That needs --server for Go and Java, and if the members use TLS
    or advertise host names.
    """
    from kvstore.extensions.mesh.proxyless.bootstrap import CertificatePaths, bootstrap

    if not service and namespace != DEFAULT_NAMESPACE:
        raise bad_args(
            f"the namespace {namespace!r} requires --service, because anonymous clients belong to "
            "the default namespace; add --service, or use `-n default`"
        )
    node_metadata: dict[str, Any] = {
        "version": of_version,
        "tags": list(tags),
        "metadata": pairs(metadata),
        "identity": str(certificates.absolute()) if certificates else "",
    }
    tls = session.tls
    instance_id = instance or socket.gethostname()
    try:
        config = bootstrap(
            _members(session),
            f"{namespace}/{service}/{instance_id}" if service else instance_id,
            node_metadata={name: value for name, value in node_metadata.items() if value},
            region=region,
            zone=zone,
            server=server,
            lists_addresses=language not in (None, "go", "java"),
            tls=CertificatePaths(*(_absolute(tls[name]) for name in ("ca", "cert", "key"))),
            identity=CertificatePaths(*_identity_files(certificates)) if certificates else None,
        )
    except ValueError as error:
        raise bad_args(str(error)) from None
    emit((json.dumps(config, indent=2, ensure_ascii=False),))


def _members(session: Session) -> list[Any]:
    from kvstore.client.transport.endpoints import Endpoint
    from kvstore.extensions.mesh.proxyless.bootstrap import XdsServer

    endpoints = [Endpoint.parse(each) for each in session.member_endpoints()]
    members = [
        XdsServer(each.target, each.secure) for each in endpoints if each.target[:5] != "unix:"
    ]
    if not members:
        raise CliError("no member advertises a TCP client URL; see --advertise-client-urls")
    if any(each.secure for each in members) and not session.tls["verify"]:
        raise bad_args(
            "gRPC applications always verify member certificates; use --cacert instead of "
            "--insecure-skip-tls-verify"
        )
    if session.has_credentials:
        print_notes(
            "your login is not included: gRPC applications authenticate with client certificates "
            "(--cert, --key)"
        )
    return members


def _identity_files(directory: Path) -> list[str]:
    files = [directory.absolute() / name for name in ("ca.pem", "cert.pem", "key.pem")]
    if not all(each.exists() for each in files):
        print_notes(
            f"{directory} has no certificates yet; create them with `kvstore mesh identity`"
        )
    return [str(each) for each in files]


def _absolute(path: str | None) -> str:
    """Returns an absolute path, because the application may run in another directory."""
    return str(Path(path).absolute()) if path else ""
