"""`kvstore local`: runs a development cluster on this host."""

from __future__ import annotations

import asyncio
import os
import sys
from dataclasses import replace
from pathlib import Path

import click

from kvstore.server import environment
from kvstore.server.local import LocalCluster, certificates, make_secrets_keys
from kvstore.server.local_ports import (
    DEFAULT_BASE_PORT,
    REGISTRY_APIS,
    LayoutError,
    choose_layout,
    port_free,
    registry_api_ports,
)

_SECRETS_VARIABLE = "KVSTORE_SECRETS_KEY_FILE"


@click.command()
@click.option("--nodes", default=3, show_default=True, help="Number of members (1 to 7).")
@click.option(
    "--data",
    "directory",
    default="./data",
    show_default=True,
    type=click.Path(file_okay=False, path_type=Path),
    help="Directory for the members' data.",
)
@click.option(
    "--base-port",
    type=int,
    help=f"Client port of the first member.  [default: {DEFAULT_BASE_PORT}, or a free port if "
    "that is in use]",
)
@click.option("--dns", is_flag=True, help="Also serve DNS, on the port after the HTTP port.")
@click.option(
    "--frontends",
    is_flag=True,
    help="Also serve these APIs: "
    + ", ".join(f"{each.title} (port {each.number})" for each in REGISTRY_APIS.values())
    + ".",
)
@click.option(
    "--tls", is_flag=True, help="Enable TLS, with certificates generated in the data directory."
)
@click.option(
    "--secrets-key-file",
    envvar=_SECRETS_VARIABLE,
    type=click.Path(exists=True, dir_okay=False, resolve_path=True),
    help="Encryption keys for secrets and the mesh CA.  [default: generated in the data directory]",
)
@click.option("--once", is_flag=True, help="Shut down as soon as all members are ready.")
def local(
    nodes: int,
    directory: Path,
    base_port: int | None,
    dns: bool,
    frontends: bool,
    tls: bool,
    secrets_key_file: str | None,
    once: bool,
) -> None:
    """Run a local development cluster until Ctrl-C.

    Members listen on the loopback address, with client ports 2379, 22379, 32379 and so on. Each
    member's peer port and HTTP port are the next two. Ports and data persist across restarts.
    """
    _report_ignored_variables()
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        layout = choose_layout(directory, nodes, base_port, tls=tls)
        if layout.tls:
            _make_certificates(directory)
        if secrets_key_file:
            layout = replace(layout, secrets_key_file=secrets_key_file)
        elif not layout.secrets_key_file:
            make_secrets_keys(directory)
        if frontends:
            layout = replace(layout, omitted_apis=_check_frontend_ports(nodes))
        layout.save(directory)
    except LayoutError as error:
        raise click.ClickException(str(error)) from None
    except OSError as error:
        raise click.ClickException(f"cannot write to {directory}: {error.strerror}") from None
    if layout.note:
        click.echo(layout.note)
    if nodes % 2 == 0:
        click.echo(f"{nodes} members tolerate no more failures than {nodes - 1}")

    async def supervise() -> int:
        cluster = LocalCluster(
            layout,
            directory,
            write=click.echo,
            color=sys.stdout.isatty(),
            once=once,
            dns=dns,
            registry_apis=frontends,
        )
        return await cluster.run()

    sys.exit(asyncio.run(supervise()))


def _report_ignored_variables() -> None:
    """Names the server settings in the environment, which the members do not inherit."""
    if reason := environment.reason_not_to_start(os.environ):
        raise click.UsageError(reason)
    for name, value in os.environ.items():
        if value and name.removesuffix("_FILE") in environment.ROOT_PASSWORD_VARIABLES:
            raise click.UsageError(
                f"{name} is not supported by a local cluster, which would accept clients without a "
                "login. Use `kvstore serve`, or remove the variable and run `kvstore auth enable`"
            )
    settings = {name for name in environment.FLAGS_BY_VARIABLE if os.environ.get(name)}
    settings.discard(_SECRETS_VARIABLE)
    for name in sorted((*settings, *environment.unknown_variables(os.environ))):
        click.echo(
            f"{name} has no effect on a local cluster; see `kvstore local --help`, or use "
            "`kvstore serve`",
            err=True,
        )


def _check_frontend_ports(nodes: int) -> frozenset[str]:
    """Checks that the registry APIs' ports are free, and returns the optional APIs to omit.

    Clients expect these ports, so there is no fallback.
    """
    ports = [each for index in range(nodes) for each in registry_api_ports(index).items()]
    busy = [(name, port) for name, port in ports if not port_free(port)]
    for name, port in busy:
        if not REGISTRY_APIS[name].is_optional:
            raise LayoutError(
                f"--frontends: {name} port {port} is already in use; stop the process that "
                "listens on it"
            )
    omitted = dict(reversed(busy))
    for name, port in omitted.items():
        title = REGISTRY_APIS[name].title
        click.echo(f"{title} clients are not served, because port {port} is in use")
    return frozenset(omitted)


def _make_certificates(directory: Path) -> None:
    """Creates the certificates on the first start, and renews expiring ones on later starts."""
    from kvstore.security.hosts import LOOPBACK
    from kvstore.security.pem_files import BadFileError

    try:
        certificates(directory).prepare(LOOPBACK)
    except BadFileError as error:
        raise click.ClickException(str(error)) from None
