"""The `agent containers` command, which registers Docker containers."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from kvstore.agent.config import (
    ConfigError,
    check_label,
    check_seconds,
    detect_local_address,
)
from kvstore.agent.exits import AgentExit
from kvstore.cli.agent_runner import LOG_LEVEL, config_errors_as_usage, run_agent
from kvstore.cli.context import Session
from kvstore.cli.grpc_log import importing_grpc
from kvstore.cli.options import (
    ClientCommand,
)
from kvstore.cli.service_output.arguments import namespace_option
from kvstore.model.addresses import is_wildcard

if TYPE_CHECKING:
    from kvstore.agent.containers.labels import Host
    from kvstore.client.aio import AsyncClient


_CONTAINER_MARKERS = ("/.dockerenv", "/run/.containerenv")
"""Marker files that Docker and Podman create in every container."""


_CONTAINER_EXAMPLES = (
    "kvstore agent containers",
    "docker run -d -P --label kvstore.service=web nginx     # registered as the service web",
    "kvstore agent containers --network shop_default        # when the agent runs in a container",
)


@click.command(cls=ClientCommand, usage_exit_code=AgentExit.USAGE, examples=_CONTAINER_EXAMPLES)
@click.option(
    "--docker",
    envvar="DOCKER_HOST",
    default="unix:///var/run/docker.sock",
    show_default=True,
    metavar="SOCKET",
    help="Docker or Podman API socket.  [env: DOCKER_HOST]",
)
@click.option(
    "--address",
    default="",
    help="Host address to register for published ports.  [default: without --network, the local "
    "address used to reach the cluster]",
)
@click.option(
    "--network",
    default="",
    metavar="NAME",
    help="Register each container's own address on this Docker network.",
)
@namespace_option(help_text="Namespace to register in.")
@click.option("--zone", default="", help="Availability zone of this host.")
@click.option("--region", default="", help="Region of this host.")
@click.option(
    "--ttl",
    default="10s",
    show_default=True,
    help="Time without a heartbeat after which an instance is marked DOWN.",
)
@click.option(
    "--grace",
    default="30s",
    show_default=True,
    help="Time after which an instance that missed its heartbeat is removed.",
)
@LOG_LEVEL
@click.pass_obj
def containers(session: Session, /, **options: Any) -> None:
    """Register and deregister Docker containers as they start and stop.

    Containers with the label kvstore.service=NAME are registered; images need no changes. Stopping
    the agent leaves the containers and their registrations in place for the next agent to take
    over.
    """
    with config_errors_as_usage():
        socket, host = _settings(session, **options)

    async def main(client: AsyncClient) -> int:
        with importing_grpc():
            from kvstore.agent.containers.agent import ContainersAgent
            from kvstore.agent.containers.engine import Engine

        engine = Engine(socket)
        try:
            return await ContainersAgent(engine, host, client).run()
        finally:
            await engine.close()

    sys.exit(run_agent(session, {}, options["log_level"], main))


def _settings(session: Session, **options: Any) -> tuple[str, Host]:
    """Returns the engine's socket path and the settings shared by all containers. Raises
    ConfigError."""
    from kvstore.agent.containers.engine import socket_path
    from kvstore.agent.containers.labels import Host

    address = "" if is_wildcard(options["address"] or "") else options["address"]
    if not address and not options["network"]:
        if any(Path(each).exists() for each in _CONTAINER_MARKERS):
            raise ConfigError(
                "cannot detect the host's address from inside a container; set --address, or set "
                "--network to a network that the containers share"
            )
        address = detect_local_address(session.endpoints)
    return socket_path(options["docker"]), Host(
        address=address,
        network=options["network"],
        namespace=check_label(options["namespace"]),
        zone=options["zone"],
        region=options["region"],
        ttl_s=int(check_seconds(options["ttl"], minimum=1.0, integer=True)),
        grace_s=int(check_seconds(options["grace"], integer=True)),
    )
