"""Renders Jinja2 templates from instances and keys.

Templates are sandboxed, because their author may not be trusted to run commands as this user. They
can read only their variables, keys, and other templates in their directory. Undefined names are
errors, because a configuration without its servers is worse than a stale one.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from traceback import walk_tb
from types import BuiltinMethodType, MethodType
from typing import Any, Final, NamedTuple

from jinja2 import FileSystemLoader, StrictUndefined, TemplateError, TemplateSyntaxError
from jinja2.sandbox import ImmutableSandboxedEnvironment

from kvstore.agent.on_change.instance_data import InstanceData
from kvstore.agent.on_change.key_functions import KeyFunctions
from kvstore.agent.on_change.key_snapshot import KeySnapshot
from kvstore.agent.on_change.output_files import replace_file
from kvstore.agent.on_change.settings import ServiceArgument
from kvstore.client.errors import KvError

TEMPLATE_BYTES_MAX: Final = 1024**2


class BadTemplateError(Exception):
    """A template cannot be loaded or rendered. The message includes the file and line."""


class Rendering(NamedTuple):
    """The output of a template, before it is written."""

    content: bytes
    has_keys: bool
    """Whether the template has read keys, whose values may be confidential."""


class TemplateFile:
    """A template and its output file."""

    def __init__(self, source: Path, out: Path | None) -> None:
        """If `out` is None, the output goes to stdout. Raises BadTemplateError or OSError."""
        if (size := source.stat().st_size) > TEMPLATE_BYTES_MAX:
            raise BadTemplateError(
                f"{source} is too large: {size} bytes (maximum {TEMPLATE_BYTES_MAX})"
            )
        if out is not None and out.exists() and not out.is_file():
            raise BadTemplateError(f"{out} is not a regular file")
        self.source = source
        self.out = out
        self._printed: bytes | None = None
        environment = ImmutableSandboxedEnvironment(
            loader=FileSystemLoader(source.parent, encoding="utf-8-sig"),
            undefined=StrictUndefined,
            trim_blocks=True,
            lstrip_blocks=True,
            keep_trailing_newline=True,
            autoescape=False,  # the result is not HTML
            finalize=_reject_function,
        )
        environment.filters["fromjson"] = json.loads
        try:
            self._template = environment.get_template(source.name)
        except (TemplateError, UnicodeDecodeError) as error:
            raise self._bad(error) from None

    def render(
        self, services: Mapping[ServiceArgument, Sequence[InstanceData]], snapshot: KeySnapshot
    ) -> Rendering:
        """Renders the template, blocking while it reads keys. Raises BadTemplateError, or KvError
        if the cluster cannot serve a read."""
        functions = KeyFunctions(snapshot)
        try:
            text = self._template.render(
                _service_variables(services),
                key=functions.key,
                keys=functions.keys,
                tree=functions.tree,
            )
            return Rendering(text.encode(errors="surrogateescape"), functions.were_called)
        except KvError:
            raise
        except Exception as error:  # an expression in the template may raise anything
            raise self._bad(error) from None

    def write(self, rendering: Rendering) -> bool:
        """Writes the output. Returns False if it is unchanged. Raises OSError."""
        if self.out is not None:
            return replace_file(self.out, rendering.content, is_private=rendering.has_keys)
        if rendering.content == self._printed:
            return False
        sys.stdout.buffer.write(rendering.content)
        sys.stdout.buffer.flush()
        self._printed = rendering.content
        return True

    def _bad(self, error: Exception) -> BadTemplateError:
        return BadTemplateError(f"{self._location(error)}: {error}")

    def _location(self, error: Exception) -> str:
        """Returns the file and line of an error, which may be in an included template."""
        if isinstance(error, TemplateSyntaxError):
            return f"{error.filename or self.source}:{error.lineno}"
        # Jinja2 adds the lines of templates to the traceback.
        for frame, line in reversed(list(walk_tb(error.__traceback__))):
            file = Path(frame.f_code.co_filename)
            if file.suffix != ".py" and file.is_relative_to(self.source.parent) and file.is_file():
                return f"{file}:{line}"
        return str(self.source)


def _service_variables(
    services: Mapping[ServiceArgument, Sequence[InstanceData]],
) -> dict[str, Any]:
    if not services:  # An empty list would silently remove all servers from a configuration.
        missing = StrictUndefined("no service specified; name the services on the command line")
        return {"services": missing, "instances": missing}
    return {
        "services": {service.text: instances for service, instances in services.items()},
        "instances": [each for instances in services.values() for each in instances],
    }


def _reject_function(value: object) -> object:
    """Keeps a method out of the output, which `config.items` yields even if there is such a key."""
    if isinstance(value, (BuiltinMethodType, MethodType)):
        name = value.__name__
        raise TypeError(
            f'{name} is a function; call it, or write ["{name}"] for a key of that name'
        )
    return value
