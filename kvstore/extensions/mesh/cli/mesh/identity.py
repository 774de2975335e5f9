"""`mesh identity`: obtains a workload certificate for an application that runs without an agent."""

from __future__ import annotations

import logging
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import click

from kvstore.agent.exits import AgentExit
from kvstore.cli.agent_runner import LOG_LEVEL, run_agent
from kvstore.cli.context import Session
from kvstore.cli.grpc_log import importing_grpc
from kvstore.cli.service_output.arguments import namespace_option
from kvstore.extensions.mesh.cli.mesh.group import mesh

if TYPE_CHECKING:
    from kvstore.client.aio import AsyncClient


_LOG = logging.getLogger(__name__)


@mesh.command(
    examples=(
        "kvstore mesh identity order /run/order/identity",
        "kvstore mesh identity order -n shop --once .",
    )
)
@click.argument("service")
@click.argument("directory", type=click.Path(file_okay=False, path_type=Path))
@namespace_option()
@click.option("--once", is_flag=True, help="Write the files and exit, without renewing them.")
@LOG_LEVEL
@click.pass_obj
def identity(
    session: Session,
    /,
    service: str,
    directory: Path,
    namespace: str,
    once: bool,
    log_level: str,
) -> None:
    """Obtain a workload certificate for a service and keep it renewed.

    Writes cert.pem, key.pem and ca.pem to DIRECTORY, plus default.json and ROOTCA.json for Envoy.
    The private key never leaves DIRECTORY. Requires permission to register instances of the
    service.
    """

    async def main(client: AsyncClient) -> int:
        with importing_grpc():
            from kvstore.extensions.mesh.agent.identity import Identity, IdentityDeniedError

        workload_identity = Identity(client, service, directory, namespace=namespace)
        try:
            await workload_identity.obtain()
        except IdentityDeniedError as error:
            _LOG.error("%s", error)
            return AgentExit.FAILED
        except OSError as error:
            _LOG.error("cannot write to %s: %s", error.filename or directory, error.strerror)
            return AgentExit.FAILED
        if not once:
            await workload_identity.renew_forever()
        return AgentExit.STOPPED

    sys.exit(run_agent(session, {}, log_level, main))
