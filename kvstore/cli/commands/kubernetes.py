"""`agent kubernetes`: services of a Kubernetes cluster in the registry, and the other way round."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

import click

from kvstore.agent.exits import AgentExit
from kvstore.cli.agents import LOG_LEVEL, run_agent
from kvstore.cli.context import Session
from kvstore.cli.exits import CliError
from kvstore.cli.grpc_log import importing_grpc
from kvstore.cli.options import ClientCommand
from kvstore.cli.services.present import now_ms
from kvstore.model.names import Invalid, check_label

if TYPE_CHECKING:
    from kvstore.agent.kubernetes.agent import Settings
    from kvstore.client.aio import AsyncClient

__all__ = ("kubernetes",)

_EXAMPLES = (
    "kvstore agent kubernetes --register='*'             # pods, for programs outside",
    "kvstore agent kubernetes --publish=default          # programs outside, for pods",
    "kvstore agent kubernetes --register=shop --publish=shop/payment --cluster=eu-1",
)


@click.command(cls=ClientCommand, usage_exit_code=AgentExit.USAGE, examples=_EXAMPLES)
@click.option(
    "--register",
    multiple=True,
    metavar="NAMESPACE",
    help="Register the services of this namespace of Kubernetes ('*': of all; repeat).",
)
@click.option(
    "--only-labelled",
    is_flag=True,
    help="Of these, only services with the label kvstore.register=true.",
)
@click.option(
    "--publish",
    multiple=True,
    metavar="NAMESPACE[/SERVICE]",
    help="Have pods call the registry's services by name: all of a namespace, or one (repeat).",
)
@click.option(
    "--cluster",
    default="kubernetes",
    show_default=True,
    help="A name for this Kubernetes cluster; another one for each.",
)
@click.option(
    "--kubeconfig",
    default="",
    metavar="FILE",
    help="As of kubectl.  [default: KUBECONFIG, the pod's service account, ~/.kube/config]",
)
@click.option("--context", default="", help="A context of that file, if not the current one.")
@LOG_LEVEL
@click.pass_obj
def kubernetes(session: Session, /, **given: Any) -> None:
    """Keep services of Kubernetes in the registry, and services of the registry in Kubernetes.

    Namespaces have the same names on both sides. A service with the label kvstore.register=false is
    left out. Nothing is changed or deleted that this agent has not made. It may run twice: one
    works, and the other one takes over.
    """
    with importing_grpc():
        from kvstore.agent.kubernetes.access import pick
        from kvstore.agent.kubernetes.agent import KubernetesAgent
        from kvstore.agent.kubernetes.api import Api

    try:
        settings = _settings(**given)
        access = pick(given["kubeconfig"], given["context"])
    except (ValueError, OSError) as error:
        raise CliError(str(error), AgentExit.USAGE) from None

    async def live(client: AsyncClient) -> int:
        api = Api(access)
        try:
            return await KubernetesAgent(client, api, settings, now_ms).run()
        finally:
            await api.close()

    sys.exit(run_agent(session, {}, given["log_level"], live))


def _settings(**given: Any) -> Settings:
    """Raises Invalid."""
    from kvstore.agent.kubernetes.agent import Settings

    register = _listed(given["register"])
    publish = _listed(given["publish"])
    if not register and not publish:
        raise Invalid("say what to do: --register=NAMESPACE, --publish=NAMESPACE, or both")
    if given["only_labelled"] and not register:
        raise Invalid("--only-labelled goes with --register")
    for each in register - {"*"}:
        check_label(each, "namespace")
    for each in publish:
        for part, what in zip(each.split("/", 1), ("namespace", "service"), strict=False):
            check_label(part, what)
    return Settings(
        cluster=check_label(given["cluster"], "cluster"),
        register=frozenset("" if each == "*" else each for each in register),
        only_labelled=given["only_labelled"],
        publish=publish,
    )


def _listed(given: tuple[str, ...]) -> frozenset[str]:
    return frozenset(part.strip() for each in given for part in each.split(",") if part.strip())
