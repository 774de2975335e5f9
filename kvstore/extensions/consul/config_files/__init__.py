"""Support for Consul's service definition files in `kvstore agent run --consul-config`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from kvstore.agent.addon import AgentAddon
from kvstore.agent.config import ServiceConfig


class _DefinitionFiles(AgentAddon):
    options = (
        click.option(
            "--consul-config",
            multiple=True,
            type=click.Path(path_type=Path),
            help="Consul service definition file (JSON or HCL), or a directory of them "
            "(repeatable).",
        ),
    )
    examples = ("kvstore agent run --consul-config /etc/consul.d",)
    source = "consul_config"
    source_hint = "for Consul's service definitions, use --consul-config"

    def read_services(
        self, value: Any, address: str, warnings: list[str]
    ) -> Sequence[ServiceConfig]:
        from kvstore.extensions.consul.config_files.files import read_definitions
        from kvstore.extensions.consul.config_files.services import services_of

        found = read_definitions(value)
        services = services_of(found, address)
        warnings += found.warnings
        return services


ADDON = _DefinitionFiles()
