"""`agent kubernetes`: synchronizes services between Kubernetes and the registry."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

import click

from kvstore.agent.exits import AgentExit
from kvstore.base.parsing.go_values import parse_list
from kvstore.cli.agent_runner import LOG_LEVEL, run_agent
from kvstore.cli.context import Session
from kvstore.cli.exits import CliError
from kvstore.cli.grpc_log import importing_grpc
from kvstore.cli.options import DURATION, ClientCommand
from kvstore.cli.service_output.present import now_ms
from kvstore.model.names import ValidationError, check_label

if TYPE_CHECKING:
    from kvstore.agent.kubernetes.agent import Settings
    from kvstore.client.aio import AsyncClient


_EXAMPLES = (
    "kvstore agent kubernetes --register='*'             # Kubernetes to the registry",
    "kvstore agent kubernetes --publish=default          # the registry to Kubernetes",
    "kvstore agent kubernetes --register=shop --publish=shop/payment --cluster=eu-1",
)


@click.command(cls=ClientCommand, usage_exit_code=AgentExit.USAGE, examples=_EXAMPLES)
@click.option(
    "--register",
    multiple=True,
    metavar="NAMESPACE",
    help="Kubernetes namespace whose Services are added to the registry, or '*' for all "
    "(repeatable).",
)
@click.option(
    "--only-labeled",
    is_flag=True,
    help="With --register: only Services with the label kvstore.register=true.",
)
@click.option(
    "--publish",
    multiple=True,
    metavar="NAMESPACE[/SERVICE]",
    help="Registry namespace or service to publish as Kubernetes Services (repeatable).",
)
@click.option(
    "--delete-delay",
    type=DURATION,
    default="10s",
    show_default=True,
    help="With --publish: time to keep a Service and its cluster IP, or one of its ports, after "
    "its last instance has deregistered.",
)
@click.option(
    "--cluster",
    default="kubernetes",
    show_default=True,
    help="Unique name for this Kubernetes cluster.",
)
@click.option(
    "--kubeconfig",
    default="",
    metavar="FILE",
    help="Path to the kubeconfig file.  [default: KUBECONFIG, the pod's service account, "
    "~/.kube/config]",
)
@click.option(
    "--context", default="", help="Kubeconfig context to use.  [default: the current context]"
)
@LOG_LEVEL
@click.pass_obj
def kubernetes(session: Session, /, **options: Any) -> None:
    """Synchronize services between Kubernetes and the registry.

    Namespaces have the same names on both sides. Services with the label kvstore.register=false are
    skipped. The agent only changes or deletes objects that it created. For high availability, run
    two agents: one is active and the other is on standby.
    """
    with importing_grpc():
        from kvstore.agent.kubernetes.access import load_access
        from kvstore.agent.kubernetes.agent import KubernetesAgent
        from kvstore.agent.kubernetes.api import Api

    try:
        settings = _settings(**options)
        access = load_access(options["kubeconfig"], options["context"])
    except (ValueError, OSError) as error:
        raise CliError(str(error), AgentExit.USAGE) from None

    async def main(client: AsyncClient) -> int:
        api = Api(access)
        try:
            return await KubernetesAgent(client, api, settings, now_ms).run()
        finally:
            await api.close()

    sys.exit(run_agent(session, {}, options["log_level"], main))


def _settings(**options: Any) -> Settings:
    """Validates the flags and returns the agent's settings. Raises ValidationError."""
    from kvstore.agent.kubernetes.agent import Settings

    register = _split_lists(options["register"])
    publish = _split_lists(options["publish"])
    if not register and not publish:
        raise ValidationError(
            "nothing to synchronize; set --register=NAMESPACE, --publish=NAMESPACE, or both"
        )
    if options["only_labeled"] and not register:
        raise ValidationError("--only-labeled requires --register")
    for each in register - {"*"}:
        check_label(each, "namespace")
    for each in publish:
        for part, kind in zip(each.split("/", 1), ("namespace", "service"), strict=False):
            check_label(part, kind)
    return Settings(
        cluster=check_label(options["cluster"], "cluster"),
        register=frozenset("" if each == "*" else each for each in register),
        only_labeled=options["only_labeled"],
        publish=publish,
        delete_delay_s=options["delete_delay"],
    )


def _split_lists(values: tuple[str, ...]) -> frozenset[str]:
    return frozenset(parse_list(",".join(values)))
