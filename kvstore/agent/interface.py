"""The agent's configuration, errors and add-on types, for extensions. It is cheap to import."""

from kvstore.agent import limits
from kvstore.agent.addon import AgentAddon, HostAgent, OptionDecorator, ProxyGroup, combine_options
from kvstore.agent.config import (
    AgentConfig,
    ConfigError,
    EnvoyConfig,
    GatewayConfig,
    ListenAddress,
    MeshConfig,
    OpenPort,
    ServiceConfig,
    check_label,
    check_port,
    check_seconds,
    default_id,
    parse_listen,
    parse_pairs,
    parse_ports,
)
from kvstore.agent.exits import AgentExit, StartError
from kvstore.agent.limits import (
    CALL_MAX_S,
    CALL_MIN_S,
    ENVOY_THREADS,
    HEARTBEATS_PER_TTL,
    RESTART_MAX_S,
    RESTART_MIN_S,
    STABLE_S,
)

__all__ = (
    "AgentAddon",
    "AgentConfig",
    "AgentExit",
    "CALL_MAX_S",
    "CALL_MIN_S",
    "ConfigError",
    "ENVOY_THREADS",
    "EnvoyConfig",
    "GatewayConfig",
    "HEARTBEATS_PER_TTL",
    "HostAgent",
    "ListenAddress",
    "MeshConfig",
    "OpenPort",
    "OptionDecorator",
    "ProxyGroup",
    "RESTART_MAX_S",
    "RESTART_MIN_S",
    "STABLE_S",
    "ServiceConfig",
    "StartError",
    "check_label",
    "check_port",
    "check_seconds",
    "combine_options",
    "default_id",
    "limits",
    "parse_listen",
    "parse_pairs",
    "parse_ports",
)
