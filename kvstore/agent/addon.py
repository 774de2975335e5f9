"""What an extension can add to the agent: options, configuration fields, services and proxies."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cache, reduce
from typing import TYPE_CHECKING, Any, Protocol

from kvstore.agent.config import AgentConfig, ServiceConfig
from kvstore.base.extension import declared

if TYPE_CHECKING:
    from kvstore.base.parsing.strict_yaml import Fields
    from kvstore.client.aio import AsyncClient
    from kvstore.model.checks.probes import Target
    from kvstore.model.checks.scheduler import ProbeRunner
    from kvstore.model.checks.spec import Check
    from kvstore.model.checks.thresholds import CheckStatus, ProbeResult

OptionDecorator = Callable[[Any], Any]


class AgentAddon:
    """An extension's additions. The defaults add nothing, and methods may raise ConfigError."""

    options: Sequence[OptionDecorator] = ()
    """Its options of `kvstore agent run`."""
    agent_wide_options: Sequence[str] = ()
    """The parameter names of those that can be combined with --config."""
    examples: Sequence[str] = ()
    source: str = ""
    """The parameter name of an option that replaces --config, and that `read_services` reads."""
    source_hint: str = ""
    """The remedy for a user who passes such files to --config."""

    def read_services(
        self, value: Any, address: str, warnings: list[str]
    ) -> Sequence[ServiceConfig]:
        """Returns the services that the `source` option defines for the host at `address`."""
        return ()

    def wants_host_agent(self, options: Mapping[str, Any]) -> bool:
        """Returns whether the options enable its `host_agent`, which then reads `source` itself."""
        return False

    def host_agent(self, options: Mapping[str, Any], session: Any) -> HostAgent | None:
        """Returns its unopened host agent for a CLI session. `options` also has `ttl_s` and
        `drain_s`."""
        return None

    def apply_options(self, config: AgentConfig, options: Mapping[str, Any]) -> AgentConfig:
        """Applies its other options."""
        return config

    def read_agent_fields(self, config: AgentConfig, fields: Fields) -> AgentConfig:
        """Takes its fields from the top level of the configuration file."""
        return config

    def read_service_fields(self, service: ServiceConfig, fields: Fields) -> ServiceConfig:
        """Takes its fields from one service in the configuration file."""
        return service

    def prepare_process(self, config: AgentConfig) -> None:
        """Changes the agent's process before it first uses the network."""

    def check(self, config: AgentConfig) -> None:
        """Validates the complete configuration, before default addresses are filled in."""

    async def proxies(self, config: AgentConfig, client: AsyncClient) -> ProxyGroup | None:
        """Returns the proxies for these services, if they need any. Raises StartError."""
        return None


@cache
def addons() -> tuple[AgentAddon, ...]:
    """Returns the additions of all extensions."""
    return tuple(declared("agent"))


def combine_options(*options: OptionDecorator) -> OptionDecorator:
    """Returns a decorator that adds these options to a command, in this order."""
    return lambda command: reduce(lambda decorated, add: add(decorated), options[::-1], command)


class HostAgent(Protocol):
    """Serves the applications of a host, and registers their services itself. Must be closed."""

    drain_s: float

    async def open(self, prober: ProbeRunner) -> None:
        """Opens its listeners before the applications start. Raises StartError."""

    async def run(self) -> None:
        """Runs until canceled. Raises RegistrationRejectedError."""

    def reload(self) -> None:
        """Applies changed files. If it raises ConfigError or OSError, nothing has changed."""

    async def deregister(self) -> None:
        """Removes its services from the cluster, and keeps serving."""

    async def close(self) -> None:
        """Called after the applications have exited."""


class ProxyGroup(Protocol):
    """The proxies of one agent. Must be closed."""

    async def create(self, service: ServiceConfig) -> ServiceProxy | None:
        """Returns the service's unopened proxy, if it needs one. Raises StartError."""

    async def start(self) -> None:
        """Called when all proxies are open. Raises StartError."""

    async def close(self) -> None:
        """Stops all proxies. Called after the applications have exited."""


class IsolatedNetwork(Protocol):
    """An application's own network, in which its process and its health checks must run."""

    @property
    def command_prefix(self) -> Sequence[str]: ...

    async def probe(self, check: Check, target: Target) -> ProbeResult: ...


class ServiceProxy(Protocol):
    """A proxy in front of one service. Its properties are final once it is open."""

    @property
    def check_name(self) -> str:
        """The check name under which its health is reported."""

    @property
    def registered(self) -> ServiceConfig:
        """The registration to publish."""

    @property
    def application(self) -> ServiceConfig:
        """The service as its health checks see it, at `application_ip`."""

    @property
    def application_ip(self) -> str: ...

    @property
    def environment(self) -> Mapping[str, str]:
        """Environment variables for the application."""

    @property
    def interception(self) -> IsolatedNetwork | None: ...

    def inherited(self) -> Sequence[int]:
        """Returns the file descriptors that the application must inherit."""

    def report_issuers(self, on_change: Callable[[str], None]) -> None:
        """Sets the callback for the status of the token issuers that the proxy trusts."""

    async def open(self) -> None:
        """Starts the proxy and waits until it accepts connections. Raises StartError."""

    async def monitor(
        self, report: Callable[[CheckStatus, str], None], change: Callable[[ServiceConfig], None]
    ) -> None:
        """Reports its health and changes to `registered` until canceled."""

    async def drain(self, timeout_s: float, *, all_acknowledged: bool) -> None:
        """Waits until the deregistered application can be stopped safely."""
